-- The data of users in a database that is never replicated.
select pg_catalog.format('relation %I.%I is not replicated', n.nspname, c.relname)
from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
where c.relkind in ('r', 'm', 'S') and n.nspname !~ '^pg_' and n.nspname not in ('information_schema', 'synapsedb')
union all
select pg_catalog.format('large object %s is not replicated', oid) from pg_catalog.pg_largeobject_metadata
limit 1
