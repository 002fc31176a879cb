-- The foreign keys from and to a table, as declared on the table or on its partitioned ancestors.
with tables as (
    select c.oid from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
    where n.nspname = $1 and c.relname = $2
), family as (
    select oid from tables
    union
    select a.relid::oid from tables, pg_catalog.pg_partition_ancestors(tables.oid) a (relid)
)
select pg_catalog.json_build_object(
        'name', f.conname,
        'child', (select pg_catalog.json_build_array(n.nspname, c.relname)
            from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace where c.oid = f.conrelid),
        'parent', (select pg_catalog.json_build_array(n.nspname, c.relname)
            from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace where c.oid = f.confrelid),
        'columns', (select pg_catalog.json_agg(pg_catalog.json_build_object(
                'child', a.attname, 'parent', p.attname,
                'has_parent', synapsedb.foreign_key_equality(f.oid, k.place::integer,
                    pg_catalog.format('p.%I', p.attname), pg_catalog.format('c.%I', a.attname), false),
                'has_value', synapsedb.foreign_key_equality(f.oid, k.place::integer,
                    pg_catalog.format('k.v%s::%s', k.place, synapsedb.input_type(p.atttypid, -1)),
                    pg_catalog.format('c.%I', a.attname), true),
                'has_unique_text', array[a.atttypid, p.atttypid] <@ '{int2, int4, int8, uuid, text, varchar}'::pg_catalog.regtype[]::oid[]
                    and not exists (select from pg_catalog.pg_collation l where l.oid = p.attcollation and not l.collisdeterministic))
                order by k.place)
            from unnest(f.conkey, f.confkey) with ordinality k (child, parent, place)
            join pg_catalog.pg_attribute a on a.attrelid = f.conrelid and a.attnum = k.child
            join pg_catalog.pg_attribute p on p.attrelid = f.confrelid and p.attnum = k.parent),
        'child_key', coalesce((select pg_catalog.json_agg(a.attname)
            from pg_catalog.pg_index i cross join unnest(i.indkey::int2[]) k (attnum)
            join pg_catalog.pg_attribute a on a.attrelid = i.indrelid and a.attnum = k.attnum
            where i.indrelid = f.conrelid and i.indisprimary), '[]'))::text,
    f.conrelid in (select oid from family) as is_child,
    f.confrelid in (select oid from family) as is_parent
from pg_catalog.pg_constraint f
where f.contype = 'f' and f.conparentid = 0 and synapsedb.is_enforced(f) and not synapsedb.lacks_parents(f)
    and (f.conrelid in (select oid from family) or f.confrelid in (select oid from family))
    -- Temporal foreign keys compare by more than equality.
    and pg_catalog.to_jsonb(f) ->> 'conperiod' is distinct from 'true'
order by f.oid
