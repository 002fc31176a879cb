-- For the transaction IDs from $2 to before $3: the commit times under origin $1 or that of a parallel worker, and the earliest
-- commit time without an origin. Times are in microseconds since 1970.
select coalesce(pg_catalog.array_agg((extract(epoch from c."timestamp") * 1000000)::bigint) filter (where c.roident = any (array(
        select roident from pg_catalog.pg_replication_origin where roname = $1 or pg_catalog.starts_with(roname, $1 || '_w')))), '{}'),
    (extract(epoch from pg_catalog.min(c."timestamp") filter (where c.roident = 0)) * 1000000)::bigint
from pg_catalog.generate_series($2::bigint, $3::bigint - 1) x,
    pg_catalog.pg_xact_commit_timestamp_origin(greatest(x & 4294967295, 3)::text::xid) c
