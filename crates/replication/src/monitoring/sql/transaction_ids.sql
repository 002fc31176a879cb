-- From one snapshot: its xmax, the transactions in progress below xmax, the number of IDs assigned from xmax on, and the
-- writers of the probe rows, the durability status and the verified progress. Then the end of the WAL and the time of the last reload.
select pg_catalog.pg_snapshot_xmax(s)::xid::text::oid,
    array(select pg_catalog.pg_snapshot_xip(s)::xid::text::oid),
    pg_catalog.age(pg_catalog.pg_snapshot_xmax(s)::xid),
    array(select xmin::text::oid from synapsedb.probe union all select xmin::text::oid from synapsedb.durability_state
        union all select xmin::text::oid from synapsedb.verified_progress),
    pg_catalog.pg_current_wal_insert_lsn()::text, pg_catalog.pg_conf_load_time()::text
from pg_catalog.pg_current_snapshot() s
