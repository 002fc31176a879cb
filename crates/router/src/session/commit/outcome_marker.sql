-- Marks a transaction that has written: with its outcome number, and as an endpoint transaction if $2 is true.
-- The last column is that of endpoint_marker.sql.
select pg_catalog.pg_logical_emit_message(true, 'synapsedb.outcome',
        $1 operator(pg_catalog.||) pg_catalog.current_setting('synchronous_commit')),
    case when $2 then
        pg_catalog.pg_logical_emit_message(true, 'synapsedb.endpoint', pg_catalog.current_setting('synchronous_commit'))
    end,
    case when pg_catalog.current_setting('client_min_messages') operator(pg_catalog.=) 'error' then
        pg_catalog.set_config('client_min_messages', 'warning', true)
    end
-- scope_guard.sql follows.
