-- The objects that exist only on this node: large objects (counted up to a limit), unlogged tables and user databases.
select (select count(*) from (select from pg_catalog.pg_largeobject_metadata limit $1) counted),
    (select count(*) from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
        where c.relpersistence = 'u' and c.relkind in ('r', 'p') and n.nspname <> 'synapsedb'),
    array(select datname::text from pg_catalog.pg_database
        where not datistemplate and datname not in ('postgres', pg_catalog.current_database()) order by 1)
