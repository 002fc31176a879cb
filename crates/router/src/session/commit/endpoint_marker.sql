-- Marks a transaction that has written as an endpoint transaction, and enables warnings for its commit.
select pg_catalog.pg_logical_emit_message(true, 'synapsedb.endpoint', pg_catalog.current_setting('synchronous_commit')),
    case when pg_catalog.current_setting('client_min_messages') operator(pg_catalog.=) 'error' then
        pg_catalog.set_config('client_min_messages', 'warning', true)
    end
-- scope_guard.sql follows.
