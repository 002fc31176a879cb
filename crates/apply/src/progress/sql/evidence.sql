-- The record of origin $1, the range of transaction IDs whose commit timestamps freezing has not removed, and whether slot $2 is
-- valid. Like VACUUM, this ignores a database whose DROP was interrupted.
select v.lsn::text, v.horizon, pg_catalog.pg_xact_commit_timestamp(v.xmin) is not null as has_timestamp,
    next::text::bigint as next_xid,
    next::text::bigint + pg_catalog.age(next::xid)
        - (select pg_catalog.max(pg_catalog.age(datfrozenxid)) from pg_catalog.pg_database where datconnlimit <> -2) as oldest_xid,
    exists (select from pg_catalog.pg_replication_slots s where slot_name = $2::text and wal_status <> 'lost') as has_slot
from pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot()) next
left join synapsedb.verified_progress v on v.origin = $1
