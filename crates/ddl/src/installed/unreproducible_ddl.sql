-- Rejects DDL that would fail on the other nodes, or define something else there.

-- The other nodes do not have the session's temporary objects. Functions and types that use a temporary type stay local instead.
create or replace function synapsedb.reject_temporary_dependencies(tag text, changes json, source text) returns void
language plpgsql set search_path = pg_catalog, pg_temp set jit = off as $reject$
declare
    problem text;
begin
    with recursive temporary (class, object) as (
        select classid, objid from pg_depend where (refclassid, refobjid) = ('pg_namespace'::regclass, pg_my_temp_schema())
        union
        select d.classid, d.objid from temporary t, lateral (select * from pg_depend
            where (refclassid, refobjid) = (t.class, t.object) and deptype in ('i', 'a') offset 0) d)
    select format('%s depends on temporary %s', pg_describe_object(d.classid, d.objid, d.objsubid),
            pg_describe_object(t.class, t.object, 0))
        into problem
        from temporary t, lateral (select xmin, * from pg_depend
            where (refclassid, refobjid) = (t.class, t.object) and deptype = 'n' offset 0) d
        where (d.classid, d.objid) not in (table temporary) and synapsedb.is_own_xid(d.xmin)
            and (d.classid = any ('{pg_class, pg_attrdef, pg_constraint, pg_trigger, pg_rewrite, pg_policy}'::regclass[])
                or not exists (select from pg_depend o where (o.classid, o.objid) = (d.classid, d.objid)
                    and o.refclassid = 'pg_type'::regclass and (o.refclassid, o.refobjid) in (table temporary)))
        limit 1;
    if problem is null and changes is not null and source ~* 'pg_temp' then
        select format('the conversion of column "%s" uses a temporary object', c.name) into problem
            from synapsedb.using_clauses(source) u, synapsedb.changed_columns(changes) c
            where not c.is_new and case when u.names is null then source ~* 'type[^;]*using[^;]*pg_temp[_0-9" ]*[.]'
                else c.name = any (u.names) and u.expression ~* 'pg_temp[_0-9" ]*[.]' end;
    end if;
    -- The other nodes do not evaluate the conversion, but their planner reads the body of an SQL function.
    if problem is null and changes is not null and source ~* 'using' then
        select format('function %s, which converts column "%s", reads temporary table "%s"', p.oid::regprocedure, c.name, t.relname)
            into problem
            from synapsedb.using_clauses(source) u, synapsedb.changed_columns(changes) c, pg_proc p, pg_class t
            where not c.is_new and c.name = any (u.names) and t.relnamespace = pg_my_temp_schema() and p.oid >= 16384
                and p.prolang = (select oid from pg_language where lanname = 'sql') and not p.prosecdef and p.proconfig is null
                and lower(p.proname) = any (regexp_split_to_array(lower(u.expression), '[^[:alnum:]_]+'))
                and lower(t.relname) = any (regexp_split_to_array(lower(p.prosrc), '[^[:alnum:]_]+'));
    end if;
    if problem is not null then
        raise exception 'cannot replicate % because %', tag, problem using errcode = 'feature_not_supported',
            detail = 'Temporary objects exist on this node only. The statement was rolled back.',
            hint = 'Create the object in a permanent schema, and drop it when it is no longer needed.';
    end if;
end
$reject$;

-- The hash of an enum or of a type such as regclass is that of an OID, so each node would choose another partition for a row.
create or replace function synapsedb.reject_hashed_oids(relation regclass) returns void
language plpgsql set search_path = pg_catalog, pg_temp set jit = off as $reject$
declare
    hashed regtype;
begin
    with recursive used (type) as (
        select coalesce((select atttypid from pg_attribute where (attrelid, attnum) = (relation, k.number)),
                (select opcintype from pg_opclass where oid = k.class))
            from pg_partitioned_table p, unnest(p.partattrs::smallint[], p.partclass::oid[]) k (number, class)
            where p.partrelid = relation and k.class < 16384
        union
        select part from used join pg_type t on t.oid = type, unnest(array[t.typbasetype, t.typelem]
            || array(select atttypid from pg_attribute where attrelid = t.typrelid and attnum > 0)
            || array(select rngsubtype from pg_range where t.oid in (rngtypid, rngmultitypid))) part)
    select t.oid into hashed from used join pg_type t on t.oid = type
        where t.typtype = 'e' or t.oid < 16384 and t.typname ~ '^(reg|anyenum$)';
    if found then
        raise exception 'cannot replicate table % because it is partitioned by the hash of type %', relation, hashed
            using errcode = 'feature_not_supported',
            detail = 'The hash depends on OIDs, which differ between nodes. The statement was rolled back.',
            hint = 'Partition the table by list, or by the hash of another column.';
    end if;
end
$reject$;

-- The stored expressions of an object. `number` is the column of a default or a generation expression.
create or replace function synapsedb.stored_expressions(target oid)
returns table (kind text, class oid, object oid, number smallint, writer xid, expression text)
language plpgsql stable rows 5 set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
set plan_cache_mode = force_generic_plan as $stored$
begin
    return query
        select 'check', k.tableoid, k.oid, null::smallint, k.xmin, k.conbin::text from pg_constraint k
            where (k.conrelid = target or k.contypid = target) and k.contype = 'c' and k.conislocal
                and to_jsonb(k) ->> 'conenforced' is distinct from 'false'
        union all
        select case a.attgenerated when '' then 'default' else 'generated' end, d.tableoid, d.oid, d.adnum, d.xmin, d.adbin::text
            from pg_attrdef d join pg_attribute a on (a.attrelid, a.attnum) = (d.adrelid, d.adnum) where d.adrelid = target
        union all
        select 'index', 'pg_class'::regclass, i.indexrelid, null, i.xmin, concat(i.indexprs, i.indpred) from pg_index i
            where i.indexrelid = target and num_nonnulls(i.indexprs, i.indpred) > 0
        union all
        select case c.relkind when 'm' then 'materialized view' else 'view' end, c.tableoid, c.oid, null, r.xmin, r.ev_action::text
            from pg_rewrite r join pg_class c on c.oid = r.ev_class where r.ev_class = target and r.ev_type = '1'
        union all
        select 'domain default', t.tableoid, t.oid, null, t.xmin, t.typdefaultbin::text from pg_type t
            where t.oid = target and t.typdefaultbin is not null
        union all
        select 'routine', p.tableoid, p.oid, null, p.xmin, concat(p.proargdefaults, p.prosqlbody) from pg_proc p where p.oid = target
        union all
        select 'policy', p.tableoid, p.oid, null, p.xmin, concat(p.polqual, p.polwithcheck) from pg_policy p where p.oid = target
        union all
        select 'trigger', t.tableoid, t.oid, null, t.xmin, t.tgqual::text from pg_trigger t where t.oid = target
        union all
        select 'rule', r.tableoid, r.oid, null, r.xmin, concat(r.ev_qual, r.ev_action) from pg_rewrite r where r.oid = target;
end
$stored$;

drop function if exists synapsedb.reject_reset_between(text, text), synapsedb.pin_clock_literals(text, text);
revoke all on function synapsedb.reject_temporary_dependencies(text, json, text), synapsedb.stored_expressions(oid),
    synapsedb.reject_hashed_oids(regclass) from public;
