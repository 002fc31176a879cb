-- Until the bracket is closed, unmarked transactions count as endpoint transactions of the session's class.
select pg_catalog.pg_logical_emit_message(false, 'synapsedb.bracket', pg_catalog.concat(
    'open ', pg_catalog.pg_backend_pid(), ' ',
    pg_catalog.trunc(extract(epoch from pg_catalog.clock_timestamp()) operator(pg_catalog.*) 1000000.0), ' ',
    pg_catalog.current_setting('synchronous_commit')))
