-- The tables with the names in $1 and their partitions: schema, name, whether it is partitioned, and its number of pages.
select n.nspname::text, c.relname::text, c.relkind = 'p',
    pg_catalog.pg_relation_size(c.oid) / pg_catalog.current_setting('block_size')::bigint
from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
where c.oid = any (array(
    select pg_catalog.unnest($1::text[]::pg_catalog.regclass[])
    union select p.relid from pg_catalog.unnest($1::text[]::pg_catalog.regclass[]) named, pg_catalog.pg_partition_tree(named) p))
order by c.oid
