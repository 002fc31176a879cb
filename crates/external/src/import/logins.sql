-- Each role, whether it may log in to this database, its password from {catalog}, and whether it has a session there.
select rolname::text, rolcanlogin and has_database_privilege(oid, current_database(), 'connect'),
    nullif(rolpassword, '********'),
    rolname <> session_user and oid in (select usesysid from pg_stat_activity where datname = current_database() and usesysid > 0)
from {catalog}
