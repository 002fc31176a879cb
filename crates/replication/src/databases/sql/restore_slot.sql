-- Creates slot $1 as a copy of slot $2 if it is missing.
select pg_catalog.pg_copy_logical_replication_slot($2::text::name, $1::text::name)::text
where not exists (select from pg_catalog.pg_replication_slots where slot_name = $1::text)
