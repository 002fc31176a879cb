-- The end of the WAL.
select pg_catalog.pg_current_wal_lsn()::text
