-- The keys, the definitions for synapsedb_pg::sql::effects, whether deferred triggers exist, and the partially stored tables.
-- No row if no table is distributed.
with relation as (
    select oid, relname from pg_class
    where oid >= 16384 and relkind in ('r', 'p', 'v') and relpersistence <> 't' and relnamespace <> 'synapsedb'::regnamespace
), definition as (
    -- The omitted kinds can differ between nodes. Agents of earlier releases would take an insert for any use.
    select distinct replace(kind, 'insert', 'write') as kind, name, code
    from ({definitions}) d where kind not in ('stable', 'volatile', 'sequence')
)
select jsonb_build_array(
    (select jsonb_object_agg(relname, jsonb_build_object('column', a.attname, 'type', synapsedb.key_type(a.atttypid),
            'position', (select count(*) from pg_attribute where attrelid = r.oid and attnum between 1 and d.key - 1 and not attisdropped)))
        from synapsedb.distribution d join relation r on r.oid = d.relation join pg_attribute a on (a.attrelid, a.attnum) = (r.oid, d.key)),
    (select jsonb_agg(jsonb_build_array(kind, name, code) order by kind, name, code) from definition),
    exists (select from pg_trigger join relation r on r.oid = tgrelid where tgdeferrable and not tgisinternal),
    synapsedb.partial_schema())::text
where exists (select from synapsedb.distribution)
