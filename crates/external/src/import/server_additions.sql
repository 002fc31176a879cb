-- The libraries and the custom parameters of the server's configuration, without values, which can be secrets. Needs a superuser.
select 'library ' || library[1] from regexp_matches(current_setting('shared_preload_libraries'), '([\w-]+)(?:\.so)?[" ]*(?:,|$)', 'g') library
where library[1] <> 'pglogical'
union
select 'parameter ' || name from (
    select name from pg_file_settings
    union select split_part(unnest(setconfig), '=', 1) from pg_db_role_setting where (setdatabase, setrole) = (0, 0)) configured
where name like '%.%' and name not in (select name from pg_settings)
order by 1
