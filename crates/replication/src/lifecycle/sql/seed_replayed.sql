-- The position at which WAL replay ended during the first start of the copy.
select pg_catalog.pg_last_wal_replay_lsn()::text
