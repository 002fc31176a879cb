-- The current snapshot, and the local commits that it shows and an earlier one did not. That snapshot had the
-- transactions $1 in progress, and the xmax $2. At most $3 later IDs are examined. Times are as in the WAL.
select s.xmax, array(select pg_catalog.pg_snapshot_xip(s.snapshot)::text::bigint), c.id, c.time
from (
    select snapshot, pg_catalog.pg_snapshot_xmax(snapshot)::text::bigint as xmax
    from pg_catalog.pg_current_snapshot() snapshot
) s
left join lateral (
    select id, pg_catalog.timestamptz_send(t.timestamp) as time
    from (
        select pg_catalog.unnest($1::bigint[])
        union all select pg_catalog.generate_series($2::bigint, least(s.xmax, $2 + $3::bigint) - 1)
    ) ids (id), pg_catalog.pg_xact_commit_timestamp_origin(greatest(id & 4294967295, 3)::text::xid) t
    where t.timestamp is not null and pg_catalog.pg_visible_in_snapshot(id::text::xid8, s.snapshot)
        and t.roident <> all (array(select roident from pg_catalog.pg_replication_origin where roname ~ '^synapsedb_[0-9]'))
) c on true
