-- Marks a transaction that has written: with its outcome number, and as an endpoint transaction if $2 is true.
-- The last two columns are those of endpoint_marker.sql.
select pg_catalog.pg_logical_emit_message(true, 'synapsedb.outcome',
        $1 operator(pg_catalog.||) pg_catalog.current_setting('synchronous_commit')),
    case when $2 then
        pg_catalog.pg_logical_emit_message(true, 'synapsedb.endpoint', pg_catalog.current_setting('synchronous_commit'))
    end,
    -- Fails if the router has missed a change of the commit scope.
    case when coalesce(pg_catalog.lower(pg_catalog.current_setting('synapsedb.commit_scope', true)), '')
        operator(pg_catalog.<>) all ('{"",local}')
    then pg_catalog.concat('synapsedb.commit_scope is not local')::pg_catalog.bool
    end,
    case when pg_catalog.current_setting('client_min_messages') operator(pg_catalog.=) 'error' then
        pg_catalog.set_config('client_min_messages', 'warning', true)
    end
where pg_catalog.pg_current_xact_id_if_assigned() is not null
