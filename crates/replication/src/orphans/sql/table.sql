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
)
select pg_catalog.json_build_object(
    'schema', t.nspname,
    'name', t.relname,
    'has_identity_index', t.relreplident = 'i',
    'has_policy', exists (select from synapsedb.policy p where (p.schema_name, p.table_name) = (t.nspname, t.relname)),
    'columns', coalesce((
        select pg_catalog.json_agg(pg_catalog.json_build_object(
            'name', a.attname,
            'type_name', pg_catalog.format_type(a.atttypid, -1),
            'equal', (select pg_catalog.min(k.equal) from key_columns k where k.attnum = a.attnum),
            'in_primary_key', exists (select from key_columns k where k.attnum = a.attnum and k.indisprimary),
            'is_generated', a.attgenerated <> '') order by a.attnum)
        from pg_catalog.pg_attribute a where a.attrelid = t.oid and a.attnum > 0 and not a.attisdropped), '[]'))::text
from target t
