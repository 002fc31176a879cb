-- For how many milliseconds the oldest transaction of a client has been open.
select coalesce(pg_catalog.max(extract(epoch from pg_catalog.clock_timestamp() - xact_start)) * 1000, 0)::bigint
from pg_catalog.pg_stat_activity
where backend_type = 'client backend' and datname = pg_catalog.current_database() and pid <> pg_catalog.pg_backend_pid()
