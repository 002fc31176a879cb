-- Commits a message in class quorum, and returns its position. Commits are confirmed in order. The content tells the
-- publisher that a session is waiting.
select pg_catalog.pg_logical_emit_message(true, 'synapsedb.flush', 'quorum')::text,
    pg_catalog.set_config('synchronous_commit', 'on', true)
