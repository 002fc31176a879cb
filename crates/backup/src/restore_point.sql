-- Creates a restore point and flushes it immediately, so that it reaches the archive.
with point as (select pg_catalog.pg_create_restore_point($1) as lsn)
select lsn::text, pg_catalog.pg_logical_emit_message(true, 'synapsedb.flush', '')::text from point
