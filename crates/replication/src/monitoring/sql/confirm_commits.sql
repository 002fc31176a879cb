-- Commits a message in class quorum, and returns its position. Commits are confirmed in order.
select pg_catalog.pg_logical_emit_message(true, 'synapsedb.flush', '')::text,
    pg_catalog.set_config('synchronous_commit', 'on', true)
