-- The progress of an incarnation, with and without the parallel workers of earlier releases. $1 is the replication
-- origin of its apply worker. The applied transactions form a prefix, so the furthest position counts. The snapshot is
-- taken first, so any later transaction is applied with an ID from its xmin on.
select coalesce(pg_catalog.max(s.remote_lsn), '0/0'::pg_lsn)::text,
    coalesce(pg_catalog.max(s.remote_lsn) filter (where s.external_id = $1), '0/0'::pg_lsn)::text,
    pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot())::text::bigint,
    count(*) > 0
from pg_catalog.pg_replication_origin_status s
where s.external_id = $1 or pg_catalog.starts_with(s.external_id, $1 || '_w')
