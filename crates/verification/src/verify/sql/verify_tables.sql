-- The application's logged tables and materialized views, all or those of a name: columns in the order of their names, and the primary key.
-- The relations of large objects are included. The fifth column is false for them if this node has no large objects.
-- The last columns have the stored generated columns, the kind of relation, and whether it is excluded.
with large_objects (relation) as (
    select pg_catalog.unnest('{pg_catalog.pg_largeobject, synapsedb.large_object, synapsedb.large_object_attributes,
        synapsedb.large_object_metadata, synapsedb.large_object_page}'::pg_catalog.regclass[]))
select n.nspname::text, c.relname::text,
    coalesce((
        select pg_catalog.json_agg(pg_catalog.json_build_object(
            'name', a.attname, 'type', pg_catalog.format_type(a.atttypid, a.atttypmod)) order by a.attname collate "C")
        from pg_catalog.pg_attribute a
        where a.attrelid = c.oid and a.attnum > 0 and not a.attisdropped and a.attgenerated = '' and a.attname <> 'xmin'),
        '[]')::text,
    coalesce((
        select pg_catalog.json_agg(pg_catalog.json_build_object(
            'name', a.attname, 'type', pg_catalog.format_type(a.atttypid, a.atttypmod)) order by k.place)
        from pg_catalog.pg_index i
        cross join unnest(i.indkey::smallint[]) with ordinality as k(attnum, place)
        join pg_catalog.pg_attribute a on a.attrelid = i.indrelid and a.attnum = k.attnum
        where i.indrelid = c.oid and i.indisprimary and k.place <= i.indnkeyatts),
        case c.relkind when 'v' then '[{"name": "loid", "type": "oid"}]' else '[]' end::json)::text,
    c.oid not in (table large_objects) or exists (table pg_catalog.pg_largeobject_metadata) or exists (table synapsedb.large_object),
    part.json::text,
    coalesce((
        select pg_catalog.json_agg(pg_catalog.json_build_object(
            'name', a.attname, 'type', pg_catalog.format_type(a.atttypid, a.atttypmod)) order by a.attname collate "C")
        from pg_catalog.pg_attribute a
        where a.attrelid = c.oid and not a.attisdropped and a.attgenerated = 's'), '[]')::text,
    case when c.relkind = 'm' then 'view' when c.oid not in (table large_objects) and exists (
        select from pg_catalog.pg_depend d
        where d.classid = 'pg_catalog.pg_class'::regclass and d.objid = c.oid and d.deptype = 'e') then 'extension' else 'table' end,
    c.oid in (select synapsedb.excluded_relations())
from pg_catalog.pg_class c
-- A partially stored table has one row for each set of replicas.
left join (
    select relation, pg_catalog.json_build_object('nodes', nodes,
        'condition', synapsedb.in_shards((synapsedb.row_sql(relation, 't')).shard, pg_catalog.bit_or(1::bigint << shard))) as json
    from (select relation, shard, pg_catalog.array_agg(node order by node) as nodes from synapsedb.shard_replicas
        where state = 'stored' group by relation, shard) replicas
    group by relation, nodes) part on part.relation = c.oid
join pg_catalog.pg_namespace n on n.oid = c.relnamespace
where (c.oid in (table large_objects) or c.relkind in ('r', 'm') and c.relispopulated and c.relpersistence = 'p'
    and n.nspname !~ '^pg_' and n.nspname not in ('information_schema', 'synapsedb', 'pglogical'))
    and ($1::text is null or c.oid in (
        select tree.relid
        from pg_catalog.parse_ident($1) as p(parts)
        join pg_catalog.pg_class named on named.relname = p.parts[pg_catalog.cardinality(p.parts)]
            and named.relkind in ('r', 'p', 'm', 'v')
        join pg_catalog.pg_namespace named_in on named_in.oid = named.relnamespace
            and (pg_catalog.cardinality(p.parts) = 1 or named_in.nspname = p.parts[1])
        cross join lateral (
            select named.oid union select relid::oid from pg_catalog.pg_partition_tree(named.oid)) as tree(relid)))
order by 1, 2
