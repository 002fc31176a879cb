select pg_catalog.pg_logical_emit_message(false, 'synapsedb.bracket',
    pg_catalog.concat('close ', pg_catalog.pg_backend_pid()))
