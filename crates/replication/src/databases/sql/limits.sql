-- The server's limits that additional databases use up: the parameter, its value, its use, and the need of one more database in
-- a cluster with $1 other nodes, and whether a suspended database needs it too. An active database keeps an apply worker for each
-- other node, and the sessions shared, monitor, publisher, sequences, globals and ddl signal. Those do not count as use.
select name, pg_catalog.current_setting(name)::bigint, used, needed, is_permanent
from (values
    ('max_replication_slots', (select count(*) from pg_catalog.pg_replication_slots), 2, true),
    (case when pg_catalog.current_setting('server_version_num')::int >= 180000
        then 'max_active_replication_origins' else 'max_replication_slots' end,
        (select count(*) from pg_catalog.pg_replication_origin), $1::bigint + 2, true),
    ('max_wal_senders', (select count(*) from pg_catalog.pg_stat_replication where application_name !~ '^synapsedb publisher_d'), 1, false),
    ('max_connections', (select sum(case when is_budgeted then greatest(sessions - $1 - 6, 0) else sessions end)::bigint from (
        select usename = current_user and application_name like 'synapsedb %'
            and datid in (select oid from synapsedb.database where phase = 'replicated') as is_budgeted, count(*) as sessions
        from pg_catalog.pg_stat_activity where backend_type = 'client backend' group by datid, 1) s), $1 + 6, false)
) limits (name, used, needed, is_permanent)
