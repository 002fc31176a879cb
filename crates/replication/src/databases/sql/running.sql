-- The first transaction ID that is not known to have ended, and the earlier ones that are running.
select (pg_catalog.pg_snapshot_xmax(s)::text::bigint & 4294967295)::oid,
    array(select (x::text::bigint & 4294967295)::oid from pg_catalog.pg_snapshot_xip(s) x)
from pg_catalog.pg_current_snapshot() s
