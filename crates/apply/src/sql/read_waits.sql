-- How many apply sessions of origin $1 are reading a page, and whether a prefetch session is; the server's connections that
-- clients may use, and how many connections are open.
select pg_catalog.count(*) filter (where is_reading and application_name ~ ('^synapsedb apply ' || $1::text || '( |$)')),
    coalesce(pg_catalog.bool_or(application_name = 'synapsedb prefetch ' || $1::text) filter (where is_reading), false),
    pg_catalog.current_setting('max_connections')::bigint - pg_catalog.current_setting('superuser_reserved_connections')::bigint,
    pg_catalog.count(*)
from (
    select application_name, wait_event in ('DataFileRead', 'AioIoCompletion', 'AioIoUringExecution')
        and usename = current_user and datname = pg_catalog.current_database() as is_reading
    from pg_catalog.pg_stat_activity where backend_type = 'client backend') sessions
