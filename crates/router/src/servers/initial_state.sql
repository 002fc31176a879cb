-- The settings with which a session starts, and the functions that the router calls.
select pg_catalog.current_setting('synapsedb.commit_scope', true),
    pg_catalog.current_setting('default_transaction_isolation'),
    pg_catalog.current_setting('client_min_messages'),
    pg_catalog.current_setting('role'),
    exists (select from pg_catalog.pg_event_trigger
        where evtevent operator(pg_catalog.=) 'login' and evtenabled operator(pg_catalog.<>) 'D'),
    -- The guards of partially stored tables.
    exists (select from pg_catalog.pg_statistic_ext
        where stxnamespace operator(pg_catalog.=) pg_catalog.to_regnamespace('pg_synapsedb')::pg_catalog.oid),
    -- The function for markers, if every role that the session may assume can call it.
    case when pg_catalog.has_schema_privilege('public', pg_catalog.to_regnamespace('synapsedb'), 'usage') then
        pg_catalog.has_function_privilege('public', pg_catalog.to_regproc('synapsedb.mark_commit'), 'execute')
    end,
    -- The settings of the role and the database, in a form that is the same on every node.
    pg_catalog.encode(pg_catalog.sha256(pg_catalog.convert_to(array(
        select pg_catalog.unnest(setconfig) from pg_catalog.pg_db_role_setting
        where setrole operator(pg_catalog.=) any (array[0, pg_catalog.quote_ident(session_user)::pg_catalog.regrole::pg_catalog.oid])
            and setdatabase operator(pg_catalog.=) any (array[0, (select oid from pg_catalog.pg_database
                where datname operator(pg_catalog.=) pg_catalog.current_database())])
        order by setrole operator(pg_catalog.=) 0, setdatabase operator(pg_catalog.=) 0, 1
    )::pg_catalog.text, pg_catalog.getdatabaseencoding())), 'hex'),
    -- sequence_function.sql follows.
