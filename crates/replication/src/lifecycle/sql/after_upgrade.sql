-- After pg_upgrade: a slot that came along stands in WAL that is gone, most objects have other numbers, and the planner knows nothing.
select pg_catalog.pg_drop_replication_slot(slot_name) from pg_catalog.pg_replication_slots where slot_name like 'synapsedb\_%';
delete from synapsedb.owned;
analyze
