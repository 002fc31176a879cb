-- Commits a message with warnings enabled, if the preceding commits may have had them disabled. Commits are confirmed in order.
select pg_catalog.pg_logical_emit_message(true, 'synapsedb.flush', ''::pg_catalog.text),
    pg_catalog.set_config('client_min_messages', 'warning', true)
where pg_catalog.current_setting('client_min_messages') operator(pg_catalog.=) 'error'
