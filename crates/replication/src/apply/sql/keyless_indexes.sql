-- The indexes that can find rows of a table without a primary key, the most selective first: for each, the leading
-- columns that are compared by a built-in operator, as a JSON array.
with indexed as (
    select i.indexrelid, i.indisunique, k.position, a.attname,
        case when s.n_distinct < 0 then -s.n_distinct * c.reltuples else s.n_distinct end as distinct_values,
        pg_catalog.bool_and(coalesce(
            t.typnamespace = 'pg_catalog'::pg_catalog.regnamespace and t.typcategory not in ('A', 'Z')
            and o.opcnamespace = 'pg_catalog'::pg_catalog.regnamespace and o.opcdefault
            and k.collation_id = a.attcollation and l.collisdeterministic is not false, false))
            over (partition by i.indexrelid order by k.position) as is_usable
    from pg_catalog.pg_class c
    join pg_catalog.pg_namespace n on n.oid = c.relnamespace
    join pg_catalog.pg_index i on i.indrelid = c.oid and i.indisvalid and i.indpred is null
    cross join unnest(i.indkey::int2[], i.indclass::oid[], i.indcollation::oid[])
        with ordinality as k (attnum, class_id, collation_id, position)
    join pg_catalog.pg_opclass o on o.oid = k.class_id
    join pg_catalog.pg_am m on m.oid = o.opcmethod and m.amname in ('btree', 'hash')
    left join pg_catalog.pg_attribute a on a.attrelid = c.oid and a.attnum = k.attnum
    left join pg_catalog.pg_type t on t.oid = a.atttypid
    left join pg_catalog.pg_collation l on l.oid = k.collation_id
    left join lateral (
        select s.stadistinct from pg_catalog.pg_statistic s
        where s.starelid = c.oid and s.staattnum = k.attnum and not s.stainherit) as s (n_distinct) on true
    where n.nspname = $1 and c.relname = $2
)
select pg_catalog.json_agg(attname order by position)::text
from indexed where is_usable
group by indexrelid, indisunique
order by indisunique desc, pg_catalog.max(distinct_values) desc nulls last, pg_catalog.count(*) desc, indexrelid
limit 4
