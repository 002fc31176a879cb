-- Commits a message with warnings enabled, at least with the synchronous_commit that the router substitutes for the
-- parameter. Commits are confirmed in order.
select pg_catalog.pg_logical_emit_message(true, 'synapsedb.flush', ''::pg_catalog.text),
    case when pg_catalog.current_setting('synchronous_commit') operator(pg_catalog.<>) 'remote_apply' then
        pg_catalog.set_config('synchronous_commit', coalesce($1, pg_catalog.current_setting('synchronous_commit')), true)
    end,
    pg_catalog.set_config('client_min_messages', 'warning', true)
where pg_catalog.current_setting('client_min_messages') operator(pg_catalog.=) 'error'
