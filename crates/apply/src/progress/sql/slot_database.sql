-- The database of the logical slot $1.
select database::text from pg_catalog.pg_replication_slots where slot_name = $1::text and database is not null
