-- Whether this transaction has used up its share of the lock table, or its time with the global DDL lock.
select pg_catalog.clock_timestamp() > pg_catalog.now() + interval '1 minute'
    or 2 * pg_catalog.count(*) > pg_catalog.current_setting('max_locks_per_transaction')::bigint
        * pg_catalog.current_setting('max_connections')::bigint
from (select distinct relation, classid, objid from pg_catalog.pg_locks where pid = pg_catalog.pg_backend_pid()) objects
