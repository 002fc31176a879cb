-- The indexes that can find rows of a table without a primary key, the most selective first: for each, the leading
-- columns with their equalities, as a JSON array.
with indexed as (
    select i.indexrelid, i.indisunique, k.position, a.attname, equality,
        case when s.n_distinct < 0 then -s.n_distinct * c.reltuples else s.n_distinct end as distinct_values,
        pg_catalog.bool_and(coalesce(t.typcategory <> 'Z' and equality is not null, false))
            over (partition by i.indexrelid order by k.position) as is_usable
    from pg_catalog.pg_class c
    join pg_catalog.pg_namespace n on n.oid = c.relnamespace
    join pg_catalog.pg_index i on i.indrelid = c.oid and i.indisvalid and i.indpred is null
    cross join unnest(i.indkey::int2[], i.indclass::oid[]) with ordinality as k (attnum, class_id, position)
    cross join synapsedb.key_equality(i.indexrelid, k.position::integer) equality
    join pg_catalog.pg_opclass o on o.oid = k.class_id
    join pg_catalog.pg_am m on m.oid = o.opcmethod and m.amname in ('btree', 'hash')
    left join pg_catalog.pg_attribute a on a.attrelid = c.oid and a.attnum = k.attnum
    left join pg_catalog.pg_type t on t.oid = a.atttypid
    left join lateral (
        select s.stadistinct from pg_catalog.pg_statistic s
        where s.starelid = c.oid and s.staattnum = k.attnum and not s.stainherit) as s (n_distinct) on true
    where n.nspname = $1 and c.relname = $2
)
select pg_catalog.json_agg(pg_catalog.json_build_array(attname, equality) order by position)::text
from indexed where is_usable
group by indexrelid, indisunique
order by indisunique desc, pg_catalog.max(distinct_values) desc nulls last, pg_catalog.count(*) desc, indexrelid
limit 4
