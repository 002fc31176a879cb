-- Signals the vote backend with process ID $1, or all of them if it is null; one row for each that still exists.
select pg_catalog.pg_terminate_backend(pid) from pg_catalog.pg_stat_activity
where application_name in ('synapsedb vote', 'synapsedb locks') and usename = current_user
    and datname = pg_catalog.current_database() and pid = coalesce($1::bigint, pid)
