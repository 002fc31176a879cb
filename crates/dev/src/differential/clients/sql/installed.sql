-- Whether a server has the schema and the eight default settings of create_roles.sql.
select to_regclass('public.written_rows') is not null and count(*) = 8
from pg_db_role_setting, unnest(setconfig) setting
where split_part(lower(setting), '=', 1) in ('work_mem', 'app.region', 'app.tenant', 'role', 'timezone', 'datestyle')
    and (setrole in ('differential_app'::regrole, 'differential_restricted'::regrole)
        or setrole = 0 and setdatabase = (select oid from pg_database where datname = current_database()))
