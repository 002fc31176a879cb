-- For how many milliseconds the oldest running request of a client has been running. An idle session cannot commit
-- before its router sends another request.
select coalesce(pg_catalog.max(extract(epoch from pg_catalog.clock_timestamp() - query_start)) * 1000, 0)::bigint
from pg_catalog.pg_stat_activity
where backend_type = 'client backend' and datname = pg_catalog.current_database() and state !~ '^idle'
    and pid <> pg_catalog.pg_backend_pid()
