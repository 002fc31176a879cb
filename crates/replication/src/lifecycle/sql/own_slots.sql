-- The permanent slots of the node whose main slot is $1, after the archiver's slot $2.
select slot_name::text from pg_catalog.pg_replication_slots
where not temporary and (slot_name in ($1::text, $2::text) or pg_catalog.starts_with(slot_name, $1 || '_d'))
order by slot_name <> $2
