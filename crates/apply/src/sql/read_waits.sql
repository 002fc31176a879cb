-- For origin $1: the apply sessions that are reading a page, and the prefetch sessions that are reading or busy. Then the
-- server's connections that clients may use, and those that are open.
select pg_catalog.count(*) filter (where is_reading and name ~ ('^synapsedb apply ' || $1::text || '( |$)')),
    pg_catalog.count(*) filter (where is_reading and name = 'synapsedb prefetch ' || $1::text),
    pg_catalog.count(*) filter (where state is distinct from 'idle' and name = 'synapsedb prefetch ' || $1::text),
    pg_catalog.current_setting('max_connections')::bigint - pg_catalog.current_setting('superuser_reserved_connections')::bigint,
    pg_catalog.count(*)
from (
    select case when usename = current_user and datname = pg_catalog.current_database() then application_name end as name,
        state, wait_event in ('DataFileRead', 'AioIoCompletion', 'AioIoUringExecution') as is_reading
    from pg_catalog.pg_stat_activity where backend_type = 'client backend') sessions
