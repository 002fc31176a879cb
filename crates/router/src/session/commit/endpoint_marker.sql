-- Marks a transaction that has written as an endpoint transaction.
select pg_catalog.pg_logical_emit_message(true, 'synapsedb.endpoint', pg_catalog.current_setting('synchronous_commit')),
-- enable_warnings.sql follows.
