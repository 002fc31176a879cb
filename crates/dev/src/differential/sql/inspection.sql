-- Prepares the queries that inspect a node. $1 is the list of a scenario's schemas.
set search_path = pg_catalog;
set jit = off;
set plan_cache_mode = force_generic_plan;

prepare quarantine_ids as select id from synapsedb.quarantine order by id;

prepare quarantine_causes as
select format('quarantined %s: %s: %s', kind, left(coalesce(statement, table_name), 300), reason)
from synapsedb.quarantine order by id limit 2;

-- The sequences also count entries that have been removed.
prepare incident_counters as
select format('last ID of %s %s', name, pg_sequence_last_value(pg_get_serial_sequence(name, 'id')))
from unnest(array['synapsedb.quarantine', 'synapsedb.conflict']) name;

prepare incidents(name[]) as
(select format('quarantined %s on %s: %s', kind, table_name, reason)
    from synapsedb.quarantine where schema_name = any ($1) order by id limit 2)
union all
(select format('conflict %s on %s: %s %s', type, table_name, resolution, left(detail, 300))
    from synapsedb.conflict where schema_name = any ($1) order by id limit 2);

-- A query for the rows of each fully stored table and materialized view, including generated columns.
prepare row_queries(name[]) as
select format('select %L, left(r, 300), md5(r) from (select row(t.*)::text from only %s t offset 0) s (r)',
    relname, c.oid::regclass)
from pg_class c join pg_namespace n on n.oid = relnamespace
where nspname = any ($1) and relkind in ('r', 'm') and relispopulated
    and c.oid not in (select relation from synapsedb.placement);

-- A query for the rows of each partially stored table. Each row starts with the nodes that should store it.
prepare replica_queries(name[]) as
select format('select %L::jsonb -> synapsedb.shard_of(t.%I)::text, %L, row(t.*) from %s t',
    (select jsonb_object_agg(shard, nodes) from (select shard, array_agg(node order by node) as nodes
        from synapsedb.shard_replicas r where r.relation = p.relation group by shard) shards),
    d.key, relname, p.relation)
from synapsedb.placement p join synapsedb.distributed_tables d using (relation)
join pg_class c on c.oid = p.relation join pg_namespace n on n.oid = relnamespace
where nspname = any ($1);

prepare definitions(name[]) as
with schemas as (select oid from pg_namespace where nspname = any ($1)),
relations as materialized (select * from pg_class where relnamespace = any (array(table schemas))),
ids as (select oid from relations)
select row('relation', oid::regclass, relkind, relpersistence, relowner::regrole, relacl, reloptions, relrowsecurity,
    relforcerowsecurity, relispopulated, pg_get_expr(relpartbound, oid), obj_description(oid, 'pg_class'),
    case when relkind = 'p' then pg_get_partkeydef(oid) when relkind in ('v', 'm') then pg_get_viewdef(oid) end)::text
from relations
union all
select row('column', attrelid::regclass, attname, rank() over (partition by attrelid order by attnum),
    format_type(atttypid, atttypmod), attcollation::regcollation, attnotnull, attidentity, attgenerated, attstorage,
    attcompression, attstattarget, attislocal, attinhcount, attacl, col_description(attrelid, attnum),
    (select pg_get_expr(adbin, adrelid) from pg_attrdef where adrelid = attrelid and adnum = attnum))::text
from pg_attribute
where attrelid = any (array(select oid from relations where relkind not in ('i', 'I', 'S')))
    and attnum > 0 and not attisdropped
union all
select row('constraint', conrelid::regclass, contypid::regtype, conname, pg_get_constraintdef(oid), conislocal)::text
from pg_constraint where connamespace = any (array(table schemas)) and contype <> 't'
union all
-- The invalid index of a failed concurrent build is local, so the grammar must not leave one behind.
select row('index', pg_get_indexdef(indexrelid), indisvalid)::text
from pg_index where indrelid = any (array(table ids))
union all
select row('parent', inhrelid::regclass, inhparent::regclass, inhdetachpending)::text
from pg_inherits where inhrelid = any (array(table ids))
union all
select row('sequence', seqrelid::regclass, seqtypid::regtype, seqstart, seqincrement, seqmin, seqmax, seqcycle)::text
from pg_sequence where seqrelid = any (array(table ids))
union all
select row('trigger', pg_get_triggerdef(oid), tgenabled)::text
from pg_trigger
where tgrelid = any (array(table ids)) and not tgisinternal and tgfoid::regproc::text not like 'synapsedb.%'
union all
select row('rule', pg_get_ruledef(oid), ev_enabled)::text
from pg_rewrite where ev_class = any (array(table ids)) and rulename <> '_RETURN'
union all
select row('policy', polrelid::regclass, polname, polcmd, pg_get_expr(polqual, polrelid),
    pg_get_expr(polwithcheck, polrelid))::text
from pg_policy where polrelid = any (array(table ids))
union all
select row('statistics', pg_get_statisticsobjdef(oid))::text
from pg_statistic_ext where stxrelid = any (array(table ids)) and stxnamespace::regnamespace::text <> 'pg_synapsedb'
union all
select row('type', t.oid::regtype, typtype, format_type(typbasetype, typtypmod), typnotnull,
    pg_get_expr(typdefaultbin, 0), array(select enumlabel from pg_enum where enumtypid = t.oid order by enumsortorder))::text
from pg_type t where typnamespace = any (array(table schemas)) and typtype not in ('b', 'c')
union all
select row('function', pg_get_functiondef(oid), proowner::regrole, proacl)::text
from pg_proc where pronamespace = any (array(table schemas)) and prokind <> 'a'
