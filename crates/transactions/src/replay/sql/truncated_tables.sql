-- The tables to truncate for the names in $1: schema, name, whether it is partitioned, and its number of pages.
-- The changes name only leaf partitions, but TRUNCATE requires every table with a foreign key to a truncated one. A partitioned
-- table with such a key is therefore added if it has no other leaves.
with recursive named (oid) as (
    select pg_catalog.unnest($1::text[]::pg_catalog.regclass[])::pg_catalog.oid
),
required (oid) as (
    select oid from named
    union
    select c.oid from required r
    join pg_catalog.pg_constraint f on f.contype = 'f' and f.confrelid = r.oid
    join pg_catalog.pg_class c on c.oid = f.conrelid and c.relkind = 'p'
    where not exists (
        select from pg_catalog.pg_partition_tree(c.oid) p where p.isleaf and p.relid not in (select oid from named))
)
select n.nspname::text, c.relname::text, c.relkind = 'p',
    pg_catalog.pg_relation_size(c.oid) / pg_catalog.current_setting('block_size')::bigint
from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
where c.oid = any (array(
    select oid from required union select p.relid::pg_catalog.oid from required r, pg_catalog.pg_partition_tree(r.oid) p))
order by c.oid
