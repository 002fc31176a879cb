-- Advances slot $1 to the position $2.
select pg_catalog.pg_replication_slot_advance(slot_name, $2::text::pg_lsn)::text from pg_catalog.pg_replication_slots
where slot_name = $1::text and confirmed_flush_lsn < $2::text::pg_lsn
