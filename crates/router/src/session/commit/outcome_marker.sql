-- Marks a transaction that has written: with its outcome number, and as an endpoint transaction if $2 is true.
select pg_catalog.pg_logical_emit_message(true, 'synapsedb.outcome',
        $1 operator(pg_catalog.||) pg_catalog.current_setting('synchronous_commit')),
    case when $2 then
        pg_catalog.pg_logical_emit_message(true, 'synapsedb.endpoint', pg_catalog.current_setting('synchronous_commit'))
    end,
-- enable_warnings.sql follows.
