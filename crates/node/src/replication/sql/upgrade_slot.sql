-- From PostgreSQL 17 on, pg_upgrade wants a slot to have read everything.
select from pg_catalog.pg_replication_slot_advance($1::text::name, least($2::text::pg_lsn, pg_catalog.pg_current_wal_flush_lsn()))
