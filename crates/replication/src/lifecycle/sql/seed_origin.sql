-- Records that the transactions of the copied node are applied through this commit.
select pg_catalog.pg_replication_origin_advance($1, $2::text::pg_lsn)
