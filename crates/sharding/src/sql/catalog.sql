-- The keys, the definitions for synapsedb_pg::sql::effects, whether deferred triggers exist, and the partially stored tables.
-- No row if no table is distributed.
with relation as (
    select oid, relname from pg_class
    where oid >= 16384 and relkind in ('r', 'p', 'v') and relpersistence <> 't' and relnamespace <> 'synapsedb'::regnamespace
), definition as (
    -- The omitted kinds can differ between nodes. Agents of earlier releases would take an insert for any use.
    select distinct replace(kind, 'insert', 'write') as kind, name, code
    from ({definitions}) d where kind not in ('stable', 'volatile', 'sequence')
    -- Like the rows of an unlogged table, the row versions that a view or routine uses are valid only on the primary.
    union select 'unlogged', 'row versions', ''
    union select 'read', relname, 'select from "row versions"'
    from relation v join pg_rewrite w on ev_class = v.oid join pg_depend on (classid, objid) = (w.tableoid, w.oid)
    where refobjsubid in (-1, -2) and refobjid not in (select p.relation from synapsedb.placement p)
    union select 'call', proname, 'select from "row versions"' from pg_proc p
    where oid >= 16384 and pronamespace::regnamespace::text !~ '^(pg_)?synapsedb$' and prorettype <> 'trigger'::regtype
        and not exists (select from synapsedb.placement)
        and (prosrc ~* '[[:<:]]xmin[[:>:]]' or strpos(prosqlbody::text, ':varattno -2 ') > 0)
)
select jsonb_build_array(
    (select jsonb_object_agg(relname, jsonb_build_object('column', a.attname, 'type', synapsedb.key_type(a.atttypid),
            'has_local_reads', l.reads is true, 'has_local_writes', l.writes is true,
            'has_deferrable_checks', exists (select from pg_constraint where condeferrable and connamespace <> 'synapsedb'::regnamespace),
            'position', (select count(*) from pg_attribute where attrelid = r.oid and attnum between 1 and d.key - 1 and not attisdropped)))
        from synapsedb.distribution d join relation r on r.oid = d.relation join pg_attribute a on (a.attrelid, a.attnum) = (r.oid, d.key)
        left join synapsedb.shard_local_tables() l on l.relation = d.relation),
    (select jsonb_agg(jsonb_build_array(kind, name, code) order by kind, name, code) from definition),
    exists (select from pg_trigger join relation r on r.oid = tgrelid where tgdeferrable and not tgisinternal),
    synapsedb.partial_schema())::text
where exists (select from synapsedb.distribution)
