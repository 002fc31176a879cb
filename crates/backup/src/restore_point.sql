-- Makes a restore point, and takes it to the disk at once, and so to the archive.
with point as (select pg_catalog.pg_create_restore_point($1) as lsn)
select lsn::text, pg_catalog.pg_logical_emit_message(true, 'synapsedb.flush', '')::text from point
