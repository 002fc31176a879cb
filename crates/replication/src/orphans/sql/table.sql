-- Describes the table with OID $1, or else the table $2.$3, as JSON.
with target as (
    select c.oid, n.nspname, c.relname, c.relreplident
    from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
    where c.relkind = 'r' and (c.oid = $1::oid or $1 is null and n.nspname = $2::text and c.relname = $3::text)
),
operators as (
    select o.oid, pg_catalog.format('operator(%I.%s)', n.nspname, o.oprname) as text
    from pg_catalog.pg_operator o join pg_catalog.pg_namespace n on n.oid = o.oprnamespace
),
key_columns as (
    select i.indisprimary, i.indkey[place] as attnum, o.text as equal
    from target t
    join pg_catalog.pg_index i on i.indrelid = t.oid and (i.indisprimary or i.indisreplident)
    cross join pg_catalog.generate_series(0, i.indnkeyatts - 1) place
    join pg_catalog.pg_opclass c on c.oid = i.indclass[place]
    join pg_catalog.pg_amop a on a.amopfamily = c.opcfamily and a.amopstrategy = 3
        and a.amoplefttype = c.opcintype and a.amoprighttype = c.opcintype
    join operators o on o.oid = a.amopopr
),
family as (
    select oid from target union select relid from target, pg_catalog.pg_partition_ancestors(target.oid)
),
foreign_keys as (
    select f.oid, f.conname, f.conrelid, f.confrelid from pg_catalog.pg_constraint f
    where f.contype = 'f' and f.conparentid = 0
        and (f.conrelid in (select oid from family) or f.confrelid in (select oid from family))
),
sides as (
    select f.oid, s.is_parent, pg_catalog.json_build_object(
        'table', pg_catalog.format('%I.%I', n.nspname, c.relname),
        'is_partitioned', c.relkind = 'p',
        'is_this', c.oid in (select oid from family),
        'columns', (
            select pg_catalog.json_agg(pg_catalog.json_build_object(
                'name', a.attname, 'type_name', pg_catalog.format_type(a.atttypid, -1), 'equal', o.text) order by k.place)
            from rows from (pg_catalog.unnest(s.attnums), pg_catalog.unnest(s.equal)) with ordinality k (attnum, equal, place)
            join pg_catalog.pg_attribute a on a.attrelid = c.oid and a.attnum = k.attnum
            join operators o on o.oid = k.equal)) as side
    from foreign_keys f join pg_catalog.pg_constraint d on d.oid = f.oid
    cross join lateral (values (true, d.confrelid, d.confkey, d.conppeqop), (false, d.conrelid, d.conkey, d.conffeqop))
        s (is_parent, relid, attnums, equal)
    join pg_catalog.pg_class c on c.oid = s.relid
    join pg_catalog.pg_namespace n on n.oid = c.relnamespace
)
select pg_catalog.json_build_object(
    'schema', t.nspname,
    'name', t.relname,
    'has_identity_index', t.relreplident = 'i',
    'has_policy', exists (select from synapsedb.policy p where (p.schema_name, p.table_name) = (t.nspname, t.relname)),
    'has_deferrable_index', exists (
        select from pg_catalog.pg_index i where i.indrelid = t.oid and not i.indimmediate),
    'columns', coalesce((
        select pg_catalog.json_agg(pg_catalog.json_build_object(
            'name', a.attname,
            'type_name', pg_catalog.format_type(a.atttypid, -1),
            'equal', (select pg_catalog.min(k.equal) from key_columns k where k.attnum = a.attnum),
            'in_primary_key', exists (select from key_columns k where k.attnum = a.attnum and k.indisprimary),
            'is_generated', a.attgenerated <> '',
            'is_always_identity', a.attidentity = 'a') order by a.attnum)
        from pg_catalog.pg_attribute a where a.attrelid = t.oid and a.attnum > 0 and not a.attisdropped), '[]'),
    'foreign_keys', coalesce((
        select pg_catalog.json_agg(pg_catalog.json_build_object('name', f.conname, 'parent', p.side, 'child', c.side))
        from foreign_keys f join sides p on p.oid = f.oid and p.is_parent join sides c on c.oid = f.oid and not c.is_parent),
        '[]'))::text
from target t
