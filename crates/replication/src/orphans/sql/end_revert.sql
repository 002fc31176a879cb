update synapsedb.revert set end_lsn = pg_catalog.pg_current_wal_insert_lsn(), end_time = pg_catalog.clock_timestamp()
where end_lsn is null
