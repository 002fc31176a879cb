-- The settings with which a session starts, and the functions for sequence values.
select pg_catalog.current_setting('synapsedb.commit_scope', true),
    pg_catalog.current_setting('default_transaction_isolation'),
    pg_catalog.current_setting('client_min_messages'),
    pg_catalog.current_setting('role'),
    exists (select from pg_catalog.pg_event_trigger
        where evtevent operator(pg_catalog.=) 'login' and evtenabled operator(pg_catalog.<>) 'D'),
    -- The guards of partially stored tables.
    exists (select from pg_catalog.pg_statistic_ext
        where stxnamespace operator(pg_catalog.=) pg_catalog.to_regnamespace('pg_synapsedb')::pg_catalog.oid),
    -- sequence_function.sql follows.
