-- Flushes all commits, so that logical decoding can read them, and returns the flushed position.
with taken as (
    select pg_catalog.pg_logical_emit_message(true, 'synapsedb.flush', '') as lsn,
        pg_catalog.set_config('synchronous_commit', 'local', true)
)
select lsn::text from taken
