-- The server's limits that additional databases use up: the parameter, its value, its use, and the need of one more database in
-- a cluster with $1 other nodes, and whether a suspended database needs it too.
select name, pg_catalog.current_setting(name)::bigint, used, needed, is_permanent
from (values
    ('max_replication_slots', (select count(*) from pg_catalog.pg_replication_slots), 2, true),
    (case when pg_catalog.current_setting('server_version_num')::int >= 180000
        then 'max_active_replication_origins' else 'max_replication_slots' end,
        (select count(*) from pg_catalog.pg_replication_origin), $1::bigint + 2, true),
    ('max_wal_senders', (select count(*) from pg_catalog.pg_stat_replication), 2, false),
    ('max_connections', (select count(*) from pg_catalog.pg_stat_activity where backend_type = 'client backend'), $1 + 10, false)
) limits (name, used, needed, is_permanent)
