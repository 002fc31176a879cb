-- The applied positions of one incarnation's replication origins, its own ($1) and its workers', and whether they are
-- durable.
select s.remote_lsn::text, coalesce(s.local_lsn <= pg_catalog.pg_current_wal_flush_lsn(), false)
from pg_catalog.pg_replication_origin_status s
where s.external_id = $1 or pg_catalog.starts_with(s.external_id, $1 || '_w')
