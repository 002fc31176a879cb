-- The keys, the definitions for synapsedb_pg::sql::effects, whether deferred triggers exist, and the partially stored tables.
-- No row if no table is distributed.
-- Views and rules are described by their dependencies, because printing them would wait for locks.
with relation as (
    select oid, relname, relkind, relpersistence from pg_class
    where oid >= 16384 and relkind in ('r', 'p', 'v') and relpersistence <> 't' and relnamespace <> 'synapsedb'::regnamespace
), definition (kind, name, code) as (
    select case relpersistence when 'u' then 'unlogged' else 'table' end, relname, '' collate "C" from relation where relkind <> 'v'
    union select 'routine', proname, code from synapsedb.user_routine
    -- Code in other procedural languages can run any statement.
    union select 'routine', proname, 'execute unknown' from synapsedb.user_routine where lanname not in ('sql', 'plpgsql', 'c', 'internal')
    union select 'write', relname, tgfoid::regproc::text from pg_trigger join relation r on r.oid = tgrelid where not tgisinternal
    union select 'write', relname, 'update ' || inhrelid::regclass from pg_inherits join relation r on r.oid = inhparent
    union select 'write', relname, 'update ' || conrelid::regclass from pg_constraint join relation r on r.oid = confrelid
        where confdeltype not in ('a', 'r') or confupdtype not in ('a', 'r')
    union select k.kind, r.relname, concat(k.prefix,
            case when d.refclassid = 'pg_proc'::regclass then d.refobjid::regproc::text else d.refobjid::regclass::text end,
            case when strpos(w.ev_action::text, ':hasForUpdate true') > 0 then ' for update' end)
        from pg_rewrite w join relation r on r.oid = w.ev_class
        join pg_depend d on (d.classid, d.objid) = ('pg_rewrite'::regclass, w.oid)
            and d.refclassid in ('pg_proc'::regclass, 'pg_class'::regclass)
        join (values ('view', 'select from '), ('write', 'delete from ')) k (kind, prefix) on k.kind = 'write' or w.ev_type = '1'
    union select 'write', relname, d.refobjid::regproc::text from pg_attrdef f join relation r on r.oid = f.adrelid
        join pg_depend d on (d.classid, d.objid, d.refclassid) = ('pg_attrdef'::regclass, f.oid, 'pg_proc'::regclass)
)
select jsonb_build_array(
    (select jsonb_object_agg(relname, jsonb_build_object('column', a.attname, 'type', synapsedb.key_type(a.atttypid),
            'position', (select count(*) from pg_attribute where attrelid = r.oid and attnum between 1 and d.key - 1 and not attisdropped)))
        from synapsedb.distribution d join relation r on r.oid = d.relation join pg_attribute a on (a.attrelid, a.attnum) = (r.oid, d.key)),
    (select jsonb_agg(jsonb_build_array(kind, name, code) order by kind, name, code) from definition),
    exists (select from pg_trigger join relation r on r.oid = tgrelid where tgdeferrable and not tgisinternal),
    synapsedb.partial_schema())::text
where exists (select from synapsedb.distribution)
