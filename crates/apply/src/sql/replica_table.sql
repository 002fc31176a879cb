-- Describes a local table for an apply worker: its columns, its primary key, the values of added columns in older rows,
-- the column count including dropped columns, whether it has other unique or exclusion indexes, whether triggers or
-- rules fire for replicated changes, and its signature if it has no user code.
select c.oid::text,
    a.attname,
    pg_catalog.format_type(a.atttypid, a.atttypmod),
    a.attidentity = 'a' as always_identity,
    a.attgenerated <> '' as generated,
    -- Excludes the INCLUDE columns.
    coalesce(a.attnum = any ((k.indkey::int2[])[0:k.indnkeyatts - 1]), false) as in_primary_key,
    case when a.atthasmissing then (a.attmissingval::text::text[])[1] end as missing,
    c.relnatts::text,
    exists (select from pg_catalog.pg_index x
        where x.indrelid = c.oid and (x.indisunique or x.indisexclusion)
            and not (x.indisprimary and x.indimmediate and not x.indisexclusion)) as holds_more,
    exists (select from pg_catalog.pg_trigger t where t.tgrelid = c.oid and t.tgenabled in ('R', 'A')
            and not synapsedb.is_settings_trigger(t.tgfoid) and (t.tgisinternal, t.tgname) <> (true, 'synapsedb_internal'))
        or exists (select from pg_catalog.pg_rewrite r
            where r.ev_class = c.oid and r.ev_type <> '1' and r.ev_enabled in ('R', 'A')) as fires,
    not coalesce(k.indimmediate, true) as key_is_deferrable,
    c.relkind = 'p' as is_partitioned,
    (select synapsedb.guarded_signature(pg_catalog.to_regclass(pg_catalog.format('%I.%I', $1::name, $2::name)))) as signature,
    synapsedb.is_initially_null(c.oid, a.attnum),
    (select synapsedb.row_filter(pg_catalog.to_regclass(pg_catalog.format('%I.%I', $1::name, $2::name)))),
    synapsedb.key_equality(k.indexrelid, pg_catalog.array_position((k.indkey::int2[])[0:k.indnkeyatts - 1], a.attnum))::text,
    (select pg_catalog.json_build_object('uses_settings', synapsedb.uses_writer_settings(r),
            'has_skippable_checks', synapsedb.has_skippable_checks(r),
            'generated', array(select pg_catalog.to_json(g) from synapsedb.generated_inputs(r) g))::text
        from pg_catalog.to_regclass(pg_catalog.format('%I.%I', $1::name, $2::name)) r) as expressions,
    not synapsedb.is_base_type(a.atttypid) as has_alterable_type,
    synapsedb.assignment_type(a.atttypid, a.atttypmod)
from pg_catalog.pg_class c
join pg_catalog.pg_namespace n on n.oid = c.relnamespace
-- A table without columns has one row here, without a name.
left join pg_catalog.pg_attribute a on a.attrelid = c.oid and a.attnum > 0 and not a.attisdropped
-- Not every version replicates generated columns, so a key that contains one cannot identify rows.
left join pg_catalog.pg_index k on k.indrelid = c.oid and k.indisprimary and not exists (
    select from pg_catalog.pg_attribute g
    where g.attrelid = c.oid and g.attnum = any (k.indkey) and g.attgenerated <> '')
where n.nspname = $1 and c.relname = $2 and c.relkind in ('r', 'p', 'f')
order by a.attnum
