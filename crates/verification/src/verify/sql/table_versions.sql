-- The application's logged tables, each with a value that changes when the table is rewritten or gains a column.
select c.oid, n.nspname::text, c.relname::text, c.relfilenode::bigint << 16 | c.relnatts
from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
where c.relkind = 'r' and c.relpersistence = 'p' and n.nspname !~ '^pg_' and n.nspname not in ('information_schema', 'synapsedb')
