-- The application's logged tables and materialized views, each with a value that changes when it is rewritten or gains a column.
select c.oid, n.nspname::text, c.relname::text, c.relfilenode::bigint << 16 | c.relnatts
from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
where c.relkind in ('r', 'm') and c.relpersistence = 'p'
    and n.nspname !~ '^pg_' and n.nspname not in ('information_schema', 'synapsedb')
