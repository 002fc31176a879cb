-- The versions of the catalog rows that give a table the name $1.$2.
select pg_catalog.concat_ws(' ', c.oid, c.xmin, n.xmin)
from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
where n.nspname = $1::text and c.relname = $2::text
