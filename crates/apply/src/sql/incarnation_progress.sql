-- The progress of an incarnation, with and without the parallel workers of earlier releases. $1 is the replication
-- origin of its apply worker. The applied transactions form a prefix, so the furthest position counts.
select coalesce(pg_catalog.max(s.remote_lsn), '0/0'::pg_lsn)::text,
    coalesce(pg_catalog.max(s.remote_lsn) filter (where s.external_id = $1), '0/0'::pg_lsn)::text
from pg_catalog.pg_replication_origin_status s
where s.external_id = $1 or pg_catalog.starts_with(s.external_id, $1 || '_w')
