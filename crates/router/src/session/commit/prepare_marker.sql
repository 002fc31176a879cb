-- Marks an endpoint transaction that is about to be prepared. Its durability class is that of the committing session.
-- The lock, whose keys spell "syna" and "prep", identifies it while it is prepared.
select pg_catalog.pg_logical_emit_message(true, 'synapsedb.endpoint', 'prepared'::pg_catalog.text),
    pg_catalog.pg_try_advisory_xact_lock_shared(1937337953, 1886545264)
where pg_catalog.pg_current_xact_id_if_assigned() is not null
