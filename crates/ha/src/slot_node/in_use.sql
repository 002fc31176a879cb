-- Returns a row if a client has a logical slot, or a connection on which it can create one.
select from pg_catalog.pg_replication_slots where slot_type = 'logical' and slot_name !~ '^synapsedb_'
union all
select from pg_catalog.pg_stat_get_activity(null)
where backend_type = 'walsender' and datid is not null and application_name !~ '^synapsedb'
