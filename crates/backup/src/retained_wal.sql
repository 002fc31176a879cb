-- The position from which the server retains WAL for the archive, and the end of its WAL.
select restart_lsn::text, pg_catalog.pg_current_wal_flush_lsn()::text
from pg_catalog.pg_replication_slots where slot_name = $1
