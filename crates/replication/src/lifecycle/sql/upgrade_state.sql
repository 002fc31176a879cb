-- The state that pg_upgrade does not transfer: the range of transactions with commit times, and the statements that
-- re-create the replication origins. The origins keep their numbers, which are stored with the commit times.
select oldest_commit_ts_xid || ',' || newest_commit_ts_xid, coalesce((
    select pg_catalog.string_agg(pg_catalog.format(
        'insert into pg_catalog.pg_replication_origin values (%s, %2$L); '
        'select pg_catalog.pg_replication_origin_advance(%2$L, %3$L)', o.roident, o.roname, s.remote_lsn), '; ')
    from pg_catalog.pg_replication_origin o left join pg_catalog.pg_replication_origin_status s on s.local_id = o.roident), ''),
    -- All commits precede this position.
    pg_catalog.pg_current_wal_flush_lsn()::text
from pg_catalog.pg_control_checkpoint()
