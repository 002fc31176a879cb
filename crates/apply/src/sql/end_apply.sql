-- Sets the origin's LSN and commit time. Must come last: from PostgreSQL 16 on, a later failure counts as applied.
select pg_catalog.pg_replication_origin_xact_setup($1::pg_lsn, $2::timestamptz)
