-- From where on the server keeps its WAL for the archive, and how many bytes that is.
select restart_lsn::text, pg_catalog.pg_wal_lsn_diff(pg_catalog.pg_current_wal_lsn(), restart_lsn)::bigint
from pg_catalog.pg_replication_slots where slot_name = $1
