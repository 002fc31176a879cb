-- Drops a slot if it exists, after terminating the process that uses it.
with released as materialized (
    select slot_name, pg_catalog.pg_terminate_backend(active_pid, 5000)
    from pg_catalog.pg_replication_slots where slot_name = $1
)
select pg_catalog.pg_drop_replication_slot(slot_name) from released
