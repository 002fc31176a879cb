-- A local table's non-partial unique indexes on plain columns, which define the claims of its rows, and its policy. An index
-- counts from when its CREATE INDEX CONCURRENTLY is applied until its DROP is, whatever the progress of the background work.
with pending as (
    select distinct on (index_name) id, index_name, action, details from synapsedb.pending_ddl
    where schema_name = $1 and table_name = $2 order by index_name, id desc)
select name, is_primary, is_immediate, nulls_not_distinct, columns,
    (select p.policy from synapsedb.policy p where p.schema_name = $1 and p.table_name = $2), comparison
from (
    select i.relname, x.indisprimary, x.indimmediate, x.indnullsnotdistinct,
        pg_catalog.json_agg(a.attname order by k.place)::text, i.oid, null::bigint,
        pg_catalog.json_build_array(x.indisexclusion,
            pg_catalog.json_agg(synapsedb.key_equality(i.oid, k.place::integer) order by k.place))::text
    from pg_catalog.pg_index x
    join pg_catalog.pg_class c on c.oid = x.indrelid
    join pg_catalog.pg_namespace n on n.oid = c.relnamespace
    join pg_catalog.pg_class i on i.oid = x.indexrelid
    cross join lateral unnest(x.indkey::int2[]) with ordinality k(attnum, place)
    join pg_catalog.pg_attribute a on a.attrelid = c.oid and a.attnum = k.attnum
    where n.nspname = $1 and c.relname = $2 and x.indisunique and x.indisvalid and x.indpred is null
        and x.indexprs is null and k.place <= x.indnkeyatts and i.relname <> all (array(select index_name from pending))
        and (x.indisprimary or not x.indisexclusion)
    group by i.oid, i.relname, x.indisprimary, x.indimmediate, x.indnullsnotdistinct, x.indisexclusion
    union all
    select index_name, false, true, (details ->> 'nulls_not_distinct')::boolean, details ->> 'columns', null, id,
        '[false, []]'
    from pending
    where action = 'create' and (details ->> 'unique')::boolean and details ->> 'columns' is not null
) indexes (name, is_primary, is_immediate, nulls_not_distinct, columns, oid, pending_id, comparison)
order by oid, pending_id
