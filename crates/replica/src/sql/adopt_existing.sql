-- Sets the replica identity of the tables that predate the event triggers.
select count(synapsedb.identify_table(c.oid))
from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
where c.relkind in ('r', 'p') and c.relpersistence = 'p'
    and n.nspname not in ('synapsedb', 'pg_catalog', 'information_schema')
    and c.relreplident <> 'f'
    and c.oid not in (select relation from synapsedb.uncaptured_relation)
