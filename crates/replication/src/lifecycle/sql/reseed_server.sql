-- The objects of this server that a copy of another server would not replace.
select pg_catalog.format('transaction "%s" is prepared', gid) from pg_catalog.pg_prepared_xacts
union all
select pg_catalog.format('replication slot "%s" exists', slot_name) from pg_catalog.pg_replication_slots
where slot_name !~ '^synapsedb_'
union all
select pg_catalog.format('database "%s" is not replicated', datname) from pg_catalog.pg_database
where datname not in ('postgres', 'template0', 'template1', pg_catalog.current_database())
    and oid not in (select oid from synapsedb.database where phase = 'replicated')
