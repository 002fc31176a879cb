-- Finds the objects through which a statement can reach a partially stored table. The source text of routines decides only which
-- statements call a shard-local routine, and what is refused where no guard applies: for COPY TO, in migration files, and by
-- release 0.3.0.

-- The routines that use only the rows of one key. A renamed routine must be declared again.
create table if not exists synapsedb.shard_local_routine (signature text primary key);

create or replace function synapsedb.set_shard_local(routine regprocedure, is_local boolean default true) returns void
language plpgsql strict set search_path = pg_catalog, pg_temp as $invoker$
declare
    ignored text;
begin
    ignored := synapsedb.set_shard_local_as(current_user, routine, is_local) as verified;
end
$invoker$;

create or replace function synapsedb.set_shard_local_as(claimed name, routine regprocedure, is_local boolean) returns void
language plpgsql strict security definer set search_path = pg_catalog, pg_temp as $local$
declare
    caller constant name := synapsedb.verified_caller(claimed);
    statement constant text := format(case when is_local
        then 'insert into synapsedb.shard_local_routine values (%L) on conflict do nothing'
        else 'delete from synapsedb.shard_local_routine where signature = %L' end, routine)
        || '; select synapsedb.refresh_definitions(true)';
begin
    if pg_has_role(caller, (select proowner from pg_proc where oid = routine), 'usage') is not true then
        raise exception 'must be owner of routine %', routine using errcode = 'insufficient_privilege';
    end if;
    perform synapsedb.tell_statement('ALTER FUNCTION', statement, current_user);
    execute statement;
end
$local$;

-- For routers of release 0.3.0: refuses a statement of PREPARE that names one of these objects.
create or replace function synapsedb.check_prepared(prepared text, objects text[]) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $check$
begin
    if exists (select from pg_prepared_statement(), unnest(objects) o where name = prepared and from_sql and statement ~* synapsedb.name_pattern(o)
        and current_setting('application_name') <> 'pg_dump')
    then
        raise exception 'EXECUTE is not supported with partially stored tables' using errcode = 'feature_not_supported',
            hint = 'Use the prepared statements of the client''s driver.';
    end if;
end
$check$;

-- Whether code may run COPY TO on a partially stored table, or on a table whose name it computes. That bypasses the planner, and thus
-- the guard. A routine can copy only to a file or a program.
create or replace function synapsedb.may_export(code text) returns boolean language plpgsql stable
set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $export$
declare
    -- Only a message has "not" or "to" before the verb.
    verb constant text := '(?<!not | to )\mcopy\s+(binary\s+)?[^\s(]*';
    destination constant text := '\mto\s*(program\M|e?''|\$|%[0-9$]*l)';
begin
    if strpos(lower(code collate "C"), 'copy') = 0 then
        return false;
    end if;
    return code collate "default" ~* '\mexecute\M'
            and code collate "default" ~* (verb || '(%[0-9$]*[is]|(''|\$\w*\$)\s*(\|\||,))[^;]*' || destination)
        or exists (select from synapsedb.placement join pg_class on oid = relation
            where code collate "default" ~* (verb || synapsedb.name_pattern(relname) || '"?\s*(\([^;]*\))?\s*' || destination));
end
$export$;

-- Routers call this function before a DO block that contains the word COPY.
create or replace function synapsedb.check_export(code text) returns void language plpgsql security definer
set search_path = pg_catalog, pg_temp as $check$
begin
    if synapsedb.may_export(code) then
        raise exception 'COPY table TO in a DO block is not supported with partially stored tables'
            using errcode = 'feature_not_supported', hint = 'Use COPY (SELECT ...) TO, or send COPY as a statement of its own.';
    end if;
end
$check$;

-- `need` is `rows` for a table or a view whose rows a router can collect, `children` for a table whose writes must borrow
-- referencing rows, `local` if the node must store the statement's key, `export` after may_export(), or `refused`.
-- With `on_write`, only writes are affected.
create or replace function synapsedb.shard_dependents() returns table (class oid, object oid, name text, on_write boolean, need text, key_type text)
language plpgsql stable set search_path = pg_catalog, pg_temp set standard_conforming_strings = on set jit = off as $dependents$
#variable_conflict use_column
begin
    return query with recursive routine as materialized (
        -- Strings and comments name no object. They are kept if the code has other kinds of quotes.
        select routine::oid, lanname, lower(case when code ~ '\\|/\*|\$\w*\$' then code
                else regexp_replace(code, '("[^"]*")|--[^\n\r]*|''[^'']*''', '\1 ', 'g') end) as code,
            synapsedb.may_export(code) as may_export, routine::text in (select signature from synapsedb.shard_local_routine) as is_local
        from synapsedb.user_routine where lanname not in ('c', 'internal')
    ), reference (class, object, user_class, "user", kind) as materialized (
        select d.refclassid, d.refobjid, u.class, u.object, u.kind from pg_depend d, lateral (
            select 1259::oid, w.ev_class, case when w.ev_type <> '1' or c.relkind = 'm' then 'write' else 'view' end
                from pg_rewrite w join pg_class c on c.oid = w.ev_class where (d.classid, d.objid) = (w.tableoid, w.oid)
            union all select 1259, polrelid, 'use' from pg_policy where (d.classid, d.objid) = (tableoid, oid)
            union all select 1259, tgrelid, 'write' from pg_trigger where (d.classid, d.objid) = (tableoid, oid) and not tgisinternal
            union all select 1259, adrelid, 'write' from pg_attrdef where (d.classid, d.objid) = (tableoid, oid)
            union all select 1259, conrelid, 'write' from pg_constraint
                where (d.classid, d.objid) = (tableoid, oid) and contype = 'c' and conrelid <> 0
            union all select 1255, d.objid, 'use' where (d.classid, d.refclassid) = (1255, 1255)) u (class, object, kind)
        where d.refobjid >= 16384 and d.refclassid in (1255, 1259) and d.refobjid <> u.object
        union select 1259, inhrelid, 1259, inhparent, 'parent' from pg_inherits
        union select 1259, conrelid, 1259, confrelid,
            case when confdeltype in ('a', 'r') and confupdtype in ('a', 'r') then 'key' else 'cascade' end
            from pg_constraint k where contype = 'f' and synapsedb.is_enforced(k)
        union select 1259, confrelid, 1259, conrelid, 'key' from pg_constraint k where contype = 'f' and synapsedb.is_enforced(k)
    ), placed as (
        select relation::oid, synapsedb.row_filter(relation) ->> 'type' as key_type from synapsedb.placement
    ), reached (class, object, on_write, need, key_type) as (
        select 1259::oid, relation, false, 'rows', key_type from placed
        union select 1255, routine, false, case when is_local then 'local' else 'refused' end, key_type
            from routine, (select distinct key_type from placed) types
            where lanname not in ('sql', 'plpgsql') or code ~ '\m(execute|\w+_to_xml\w*|ts_stat|ts_rewrite|crosstab\d?|connectby)\M'
        union select 1255, routine, false, 'export', null from routine where may_export
        union
        select next.*, r.key_type from reached r, lateral (
            select f.user_class, f."user", f.kind not in ('view', 'use') or r.on_write,
                case when r.need <> 'rows' or f.kind = 'view' then r.need when f.kind in ('key', 'cascade') then 'children' else 'refused' end
            from reference f where (f.class, f.object) = (r.class, r.object)
                and case f.kind when 'key' then r.need = 'rows' when 'use' then not r.on_write else true end
            union all
            select 1255, p.routine, false, case when r.need in ('local', 'export') then r.need when p.is_local then 'local' else 'refused' end
            from routine p, lower(case r.class when 1255 then (select proname from pg_proc where oid = r.object limit 1)
                else (select relname from pg_class where oid = r.object) end::text collate "default") word
            where r.need <> 'children' and (not r.on_write or p.code ~ '\m(insert|update|delete|merge|copy|truncate|refresh)\M')
                and (r.class = 1255 or p.code ~ '\m(from|insert|update|merge|table|copy|truncate|refresh)\M')
                and p.code collate "default" ~ synapsedb.name_pattern(word)) next
    )
    select r.class, r.object, coalesce(p.proname, c.relname)::text collate "default", r.on_write, r.need, r.key_type from reached r
    left join pg_proc p on (p.tableoid, p.oid) = (r.class, r.object) left join pg_class c on (c.tableoid, c.oid) = (r.class, r.object)
    -- The children of a partially stored table are in the shard of their parent.
    where not (r.need = 'children' and r.object in (select relation from synapsedb.placement)) and c.relpersistence is distinct from 't';
end
$dependents$;

-- The JSON of synapsedb_core::shard::schema::Schema; null if every table is stored on all nodes.
create or replace function synapsedb.partial_schema() returns jsonb language plpgsql stable
set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $schema$
begin
    if not exists (select from synapsedb.placement) then
        return null;
    end if;
    return (with dependent as materialized (
        select d.*, case when class = 1255 then 'call' when on_write then 'write' else 'read' end as use, c.relkind, exists (select from pg_class o
            where o.relname = c.relname and o.oid <> c.oid and o.relkind in ('r', 'p', 'v', 'm', 'f') and o.relpersistence <> 't')
            as is_ambiguous
        from synapsedb.shard_dependents() d left join pg_class c on (c.tableoid, c.oid) = (d.class, d.object)
    ), view as (
        -- A router expands a view with the caller's privileges, which must not select other policies than those of the view's owner.
        select name, object, not is_ambiguous and not exists (select from pg_rewrite w
            join pg_depend d on (d.classid, d.objid, d.refclassid) = (w.tableoid, w.oid, 1259) join pg_class t on t.oid = d.refobjid
            join pg_class v on v.oid = w.ev_class
            where w.ev_class = object and t.relrowsecurity and concat(v.reloptions) !~ 'security_invoker=(t|on|1)') as is_expandable
        from dependent where relkind = 'v' and need = 'rows'
    )
    select jsonb_build_object('placements', synapsedb.placements(), 'digests', synapsedb.definition_digests(),
        'is_guarded', true, 'aggregates', array(select distinct proname from pg_proc where prokind = 'a' order by 1),
        'overloaded', array(
            select proname from pg_proc p where oid >= 16384 and (prokind = 'a' or provolatile <> 'i')
                and exists (select from pg_proc where proname = p.proname and oid < 16384)
                and not exists (select from pg_depend where (classid, objid, deptype) = (p.tableoid, p.oid, 'e'))
            union select oprname from pg_operator o join pg_proc p on p.oid = oprcode
            where o.oid >= 16384 and provolatile <> 'i' and not exists (select from pg_depend
                where (classid, objid, deptype) = (o.tableoid, o.oid, 'e')) order by 1),
        'children', array(select distinct relname from pg_constraint k join pg_class c on c.oid = conrelid
            where confrelid in (select relation from synapsedb.placement) and synapsedb.is_enforced(k)
                and conrelid not in (select relation from synapsedb.placement) order by 1),
        'tables', (select jsonb_object_agg(name, case when not is_ambiguous then synapsedb.describe_table(object) end)
            from dependent where need = 'rows' and object in (select relation from synapsedb.placement)),
        'views', (select coalesce(jsonb_object_agg(name, rtrim(pg_get_viewdef(object), ';')), '{}') from view where is_expandable),
        'dependents', (select coalesce(jsonb_object_agg(name, needs), '{}') from (
            select name, jsonb_agg(jsonb_build_array(use, need) order by use, need) as needs from (
                select name, use, need from dependent where need not in ('rows', 'export')
                union select name, 'read', 'refused' from view where not is_expandable) uses group by name) names),
        'exporters', (select coalesce(jsonb_object_agg(name, uses), '{}') from (
            select name, jsonb_agg(distinct use) as uses from dependent where need = 'export' group by name) names),
        'key_types', (select coalesce(jsonb_object_agg(name, types), '{}') from (
            select name, jsonb_agg(distinct key_type) as types from dependent where need = 'local' group by name) names),
        'serials', array(select distinct relname from synapsedb.placement p, synapsedb.cross_shard_constraints(p.relation, null) s,
            pg_class c where s.kind = 'serial' and c.oid in (p.relation, s.sequence) order by 1)));
end
$schema$;
