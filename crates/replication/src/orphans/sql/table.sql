-- Describes the table with OID $1, or else the table $2.$3, as JSON.
with target as (
    select c.oid, n.nspname, c.relname, c.relreplident
    from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
    where c.relkind = 'r' and (c.oid = $1::oid or $1 is null and n.nspname = $2::text and c.relname = $3::text)
),
key_columns as (
    select i.indisprimary, i.indisreplident, i.indexrelid, place, i.indkey[place] as attnum
    from target t
    join pg_catalog.pg_index i on i.indrelid = t.oid and (i.indisprimary or i.indisreplident)
    cross join pg_catalog.generate_series(0, i.indnkeyatts - 1) place
)
select pg_catalog.json_build_object(
    'schema', t.nspname,
    'name', t.relname,
    'has_identity_index', t.relreplident = 'i',
    'has_policy', exists (select from synapsedb.policy p where (p.schema_name, p.table_name) = (t.nspname, t.relname)),
    'depends_on_session', synapsedb.uses_writer_settings(t.oid) or synapsedb.has_skippable_checks(t.oid),
    'has_skippable_domains', synapsedb.has_not_null_domain(t.oid)
        or synapsedb.domain_checks(t.oid) && synapsedb.skippable_checks(t.oid),
    'columns', coalesce((
        select pg_catalog.json_agg(pg_catalog.json_build_object(
            'name', a.attname,
            'type_name', pg_catalog.format_type(a.atttypid, -1),
            'equal', (
                select synapsedb.index_equality(k.indexrelid, k.place + 1,
                    pg_catalog.format('t.%I', a.attname), pg_catalog.format('k.%I', a.attname))
                from key_columns k where k.attnum = a.attnum order by k.indisreplident desc limit 1),
            'in_primary_key', exists (select from key_columns k where k.attnum = a.attnum and k.indisprimary),
            'is_virtual', a.attgenerated = 'v',
            'is_generated', a.attgenerated <> '') order by a.attnum)
        from pg_catalog.pg_attribute a where a.attrelid = t.oid and a.attnum > 0 and not a.attisdropped), '[]'))::text
from target t
