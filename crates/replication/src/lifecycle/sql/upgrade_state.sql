-- The range of transactions with commit timestamps, which pg_upgrade does not keep, and an LSN after all commits.
select oldest_commit_ts_xid || ',' || newest_commit_ts_xid, pg_catalog.pg_current_wal_flush_lsn()::text
from pg_catalog.pg_control_checkpoint()
