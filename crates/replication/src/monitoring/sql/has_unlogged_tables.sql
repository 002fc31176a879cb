-- Whether this database is replicated and has unlogged tables of users.
select pg_catalog.to_regproc('synapsedb.empty_unlogged_tables') is not null
    -- In any other database, an ordinary role could have created the function.
    and exists (select from pg_catalog.pg_namespace n join pg_catalog.pg_roles r on r.oid = n.nspowner
        where n.nspname = 'synapsedb' and r.rolsuper)
    and exists (select from pg_catalog.pg_class
        where relpersistence = 'u' and relkind = 'r' and relnamespace <> pg_catalog.to_regnamespace('synapsedb'))
