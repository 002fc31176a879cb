-- The objects that exist only on this node: large objects (counted up to a limit), unlogged tables and user databases.
-- Existing large objects are published in ascending order, and the wrappers assign OIDs from 2^30.
select (select count(*) from (
            select oid from pg_catalog.pg_largeobject_metadata
            where oid <= case when synapsedb.replicates_large_objects() then 1073741823 else 4294967295 end::oid
            order by oid desc limit $1) m
        where (select true from synapsedb.large_object where loid = m.oid) is null),
    (select count(*) from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
        where c.relpersistence = 'u' and c.relkind in ('r', 'p') and n.nspname <> 'synapsedb'),
    array(select datname::text from pg_catalog.pg_database
        where not datistemplate and datname not in ('postgres', pg_catalog.current_database()) 
            and oid not in (select oid from synapsedb.database where id is not null) and synapsedb.is_main_database()
        order by 1)
