-- Whether the slot exists, and which standby commits wait for.
select exists (select from pg_catalog.pg_replication_slots where slot_name = $1),
    pg_catalog.current_setting('synchronous_standby_names')
