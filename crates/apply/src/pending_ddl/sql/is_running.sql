-- Whether a session of the agent has the name $1.
select exists (select from pg_catalog.pg_stat_activity
    where usename = current_user and application_name = $1::text and datname = pg_catalog.current_database())
