-- Describes the table $1.$2 as JSON: its columns, and the constraints that PostgreSQL does not check in a replica session.
with target as (
    select c.oid, c.relnatts from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
    where c.relkind = 'r' and n.nspname = $1::name and c.relname = $2::name
),
operators as not materialized (
    select o.oid, pg_catalog.json_build_object(
        'left_cast', case when l.typtype <> 'p' then '::' || pg_catalog.format_type(l.oid, -1) else '' end,
        'name', pg_catalog.format('operator(%I.%s)', n.nspname, o.oprname),
        'right_cast', case when r.typtype <> 'p' then '::' || pg_catalog.format_type(r.oid, -1) else '' end) as operator
    from pg_catalog.pg_operator o join pg_catalog.pg_namespace n on n.oid = o.oprnamespace
    join pg_catalog.pg_type l on l.oid = o.oprleft join pg_catalog.pg_type r on r.oid = o.oprright
),
indexes as (
    select i.*, k.conname, k.conexclop from target t join pg_catalog.pg_index i on i.indrelid = t.oid
    left join pg_catalog.pg_constraint k on k.conrelid = t.oid and k.conindid = i.indexrelid and k.contype in ('p', 'u', 'x')
    where i.indisunique or i.indisexclusion
),
elements as (
    select i.indexrelid, i.indisprimary, i.indisreplident, i.indimmediate, place, i.indkey[place] as attnum,
        nullif(i.indcollation[place], 0) as collation_id,
        (select o.operator from operators o where o.oid = i.conexclop[place + 1]) as excludes,
        (select pg_catalog.json_build_object(
                'left_cast', operand, 'name', synapsedb.index_operator(i.indexrelid, place + 1), 'right_cast', operand)
            from pg_catalog.pg_opclass c join pg_catalog.pg_type y on y.oid = c.opcintype,
                pg_catalog.concat(case when y.typtype <> 'p' then '::' || pg_catalog.format_type(y.oid, -1) end) operand
            where c.oid = i.indclass[place]) as equal
    from indexes i cross join pg_catalog.generate_series(0, i.indnkeyatts - 1) place
),
family as (
    select oid from target union select relid from target, pg_catalog.pg_partition_ancestors(target.oid)
),
foreign_keys as (
    select f.*, synapsedb.lacks_parents(f) from pg_catalog.pg_constraint f
    where f.contype = 'f' and f.conparentid = 0
        and (f.conrelid in (select oid from family) or f.confrelid in (select oid from family))
        and synapsedb.is_enforced(f)
),
sides as (
    select f.oid, s.is_parent, pg_catalog.json_build_object(
        'schema', n.nspname, 'name', c.relname, 'is_partitioned', c.relkind = 'p',
        'is_this', c.oid in (select oid from family) and (s.is_parent or not f.lacks_parents),
        'columns', (
            select pg_catalog.json_agg(pg_catalog.json_build_object(
                'name', a.attname,
                'base_type', b.oid::bigint,
                'built_in_type', case when b.oid < 16384 then pg_catalog.format_type(b.oid, -1) end,
                'equal', (select o.operator from operators o where o.oid = k.equal),
                'parent_equals_child', (select o.operator from operators o where o.oid = f.conpfeqop[k.place]),
                'collation', (
                    select l.oid::pg_catalog.regcollation::text
                    from pg_catalog.pg_attribute p join pg_catalog.pg_collation l on l.oid = p.attcollation
                    where p.attrelid = f.confrelid and p.attnum = f.confkey[k.place] and not l.collisdeterministic))
                order by k.place)
            from rows from (pg_catalog.unnest(s.attnums), pg_catalog.unnest(s.equal)) with ordinality k (attnum, equal, place)
            join pg_catalog.pg_attribute a on a.attrelid = c.oid and a.attnum = k.attnum
            cross join lateral (
                with recursive types (oid, base) as (
                    select 0::pg_catalog.oid, a.atttypid
                    union all
                    select y.oid, y.typbasetype from types join pg_catalog.pg_type y on y.oid = types.base)
                select oid from types where base = 0) b)) as side
    from foreign_keys f
    cross join lateral (values (true, f.confrelid, f.confkey, f.conppeqop), (false, f.conrelid, f.conkey, f.conffeqop))
        s (is_parent, relid, attnums, equal)
    join pg_catalog.pg_class c on c.oid = s.relid
    join pg_catalog.pg_namespace n on n.oid = c.relnamespace
)
select pg_catalog.json_build_object(
    'columns_ever', t.relnatts,
    'plain_signature', synapsedb.plain_signature(t.oid),
    'has_domains', synapsedb.column_domains(t.oid) <> '{}',
    'uses_writer_settings', synapsedb.uses_writer_settings(t.oid),
    'generated_inputs', array(select pg_catalog.json_build_array(name, inputs) from synapsedb.generated_inputs(t.oid) order by name),
    'shards', synapsedb.row_filter(t.oid),
    'fires', exists (select from pg_catalog.pg_trigger g where g.tgrelid = t.oid and g.tgenabled in ('R', 'A')
            and not synapsedb.is_settings_trigger(g.tgfoid) and (g.tgisinternal, g.tgname) <> (true, 'synapsedb_internal'))
        or exists (select from pg_catalog.pg_rewrite r where r.ev_class = t.oid and r.ev_enabled in ('R', 'A')),
    'immediate_indexes', (select pg_catalog.count(*) from indexes where indimmediate),
    'columns', coalesce((
        select pg_catalog.json_agg(pg_catalog.json_build_object(
            'name', a.attname,
            'type_id', a.atttypid::bigint,
            'type_name', pg_catalog.format_type(coalesce(synapsedb.string_base_type(a.atttypid), a.atttypid), -1),
            'input_type', synapsedb.input_type(a.atttypid, -1),
            'equal', k.equal,
            'key_collation', nullif(k.collation_id, a.attcollation)::pg_catalog.regcollation::text,
            'in_primary_key', exists (select from elements e where e.attnum = a.attnum and e.indisprimary and e.indimmediate),
            'has_unique_text', a.atttypid = any (
                    '{int2, int4, int8, oid, bool, uuid, bytea, text, varchar, date, timestamp, timestamptz}'::pg_catalog.regtype[])
                and not exists (
                    select from elements e join pg_catalog.pg_collation l on l.oid = e.collation_id
                    where e.attnum = a.attnum and not l.collisdeterministic),
            'is_generated', a.attgenerated <> '',
            'is_always_identity', a.attidentity = 'a',
            'is_initially_null', synapsedb.is_initially_null(a.attrelid, a.attnum),
            'missing', case when a.atthasmissing then (a.attmissingval::text::text[])[1] end) order by a.attnum)
        from pg_catalog.pg_attribute a left join (
            select distinct on (attnum) * from elements where indisprimary or indisreplident order by attnum, indisreplident desc) k
            on k.attnum = a.attnum
        where a.attrelid = t.oid and a.attnum > 0 and not a.attisdropped), '[]'),
    'foreign_keys', coalesce((
        select pg_catalog.json_agg(pg_catalog.json_build_object(
            'name', f.conname, 'parent', p.side, 'child', c.side,
            'is_temporal', pg_catalog.to_jsonb(f) ->> 'conperiod' is not distinct from 'true') order by f.oid)
        from foreign_keys f join sides p on p.oid = f.oid and p.is_parent join sides c on c.oid = f.oid and not c.is_parent),
        '[]'),
    'deferrable', coalesce((
        select pg_catalog.json_agg(pg_catalog.json_build_object(
            'name', i.conname,
            'index', i.indexrelid::bigint,
            'is_exclusion', i.indisexclusion,
            'nulls_equal', i.indnullsnotdistinct,
            'predicate', pg_catalog.pg_get_expr(i.indpred, i.indrelid),
            'elements', (
                select pg_catalog.json_agg(pg_catalog.json_build_object(
                    'expression', pg_catalog.pg_get_indexdef(i.indexrelid, e.place + 1, false),
                    'operator', coalesce(e.excludes, e.equal),
                    'collation', e.collation_id::pg_catalog.regcollation::text) order by e.place)
                from elements e where e.indexrelid = i.indexrelid),
            -- Column number 0 in an expression is the whole row.
            'columns', coalesce((
                select pg_catalog.json_agg(a.attname order by a.attnum) from pg_catalog.pg_attribute a
                where a.attrelid = t.oid and a.attnum > 0 and not a.attisdropped and (a.attnum = any (i.indkey)
                    or pg_catalog.concat(i.indexprs, i.indpred) ~ (':varattno (0|' || a.attnum || ') '))), '[]'))
            order by i.indexrelid)
        from indexes i where not i.indimmediate), '[]'))::text
from (select * from target offset 0) t where synapsedb.check_pending_indexes(t.oid)
