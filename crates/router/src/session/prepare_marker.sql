-- Marks an endpoint transaction that is about to be prepared. Its durability class is that of the committing session.
select pg_catalog.pg_logical_emit_message(true, 'synapsedb.endpoint', 'prepared'::pg_catalog.text)
where pg_catalog.pg_current_xact_id_if_assigned() is not null
