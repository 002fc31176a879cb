-- The sequences of users.
select c.oid::regclass::text from pg_class c where relkind = 'S' and relpersistence <> 't' and relnamespace::regnamespace::text !~ '^synapsedb_import_'
    and not exists (select from pg_depend where (classid, objid, deptype) = (c.tableoid, c.oid, 'e'))
