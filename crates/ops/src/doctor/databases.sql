-- The replicated databases, starting with the main one.
select datname::text from pg_catalog.pg_database
where datallowconn and datconnlimit <> -2
    and (datname = pg_catalog.current_database() or oid in (select oid from synapsedb.database where phase = 'replicated'))
order by datname <> pg_catalog.current_database(), datname
