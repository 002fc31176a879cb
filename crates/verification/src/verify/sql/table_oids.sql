-- The OIDs of the tables with the names $1, each written as schema.table without quotes.
select n.nspname || '.' || c.relname, c.oid
from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
where c.relkind in ('r', 'm', 'v') and n.nspname || '.' || c.relname = any ($1::text[])
