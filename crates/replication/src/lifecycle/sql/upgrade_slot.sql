-- From PostgreSQL 17 on, pg_upgrade wants a slot to have read everything.
select from pg_catalog.pg_replication_slot_advance($1::text::name, $2::text::pg_lsn)
