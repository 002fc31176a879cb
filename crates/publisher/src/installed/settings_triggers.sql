-- Maintains the triggers of writer_settings.sql on the tables whose expressions can depend on the session, and on their
-- ancestors, because a statement fires only the statement triggers of the table that it names. Dumps omit internal triggers.

-- The functions of a stored expression that can read settings. Users often declare such functions IMMUTABLE in order to index
-- them. Stable operators and now() occur only in checks, and leave a table on the fast path (see skipped_checks.sql).
create or replace function synapsedb.session_functions(expression text) returns oid[]
language plpgsql stable strict set search_path = pg_catalog, pg_temp as $functions$
begin
    return array(
        select called.function from synapsedb.tree_calls(expression) called
        where not (
            select bool_and((p.oid < 16384 or (select lanname in ('c', 'internal') from pg_language where oid = p.prolang))
                and (p.provolatile = 'i' or p.provolatile = 's' and (called.is_operator or p.proname = 'now')))
            from pg_proc p where p.oid = called.function)
        union all
        select 'byteaout'::regproc::oid where synapsedb.hides_dependency(expression));
end
$functions$;

-- The stored generated columns that can get another value from the same inputs, and those inputs.
create or replace function synapsedb.generated_inputs(relation oid) returns table (name name, inputs name[])
language plpgsql stable set search_path = pg_catalog, pg_temp as $inputs$
begin
    return query
        select g.attname, array(
            select a.attname from pg_attribute a
            where a.attrelid = relation and a.attnum > 0 and synapsedb.tree_uses_column(d.adbin::text, a.attnum)
            order by a.attname)
        from pg_attrdef d join pg_attribute g on (g.attrelid, g.attnum) = (d.adrelid, d.adnum)
        where d.adrelid = relation and case when g.attgenerated = 's' then synapsedb.session_functions(d.adbin::text) <> '{}' end;
end
$inputs$;

create or replace function synapsedb.uses_writer_settings(relation oid) returns boolean
language plpgsql stable set search_path = pg_catalog, pg_temp as $uses$
begin
    return exists (select from pg_trigger where (tgrelid, tgname) = (relation, 'synapsedb_settings') and tgisinternal);
end
$uses$;

-- Triggers fire in the order of their names, and these must precede synapsedb_settings.
create or replace function synapsedb.note_trigger_name(arguments text[], columns name[]) returns name language sql stable
    return 'synapsedb_setting_' || pg_catalog.md5(pg_catalog.concat(arguments, columns));

-- The triggers that a table's own expressions need. The types are BEFORE and AFTER INSERT OR UPDATE OR DELETE, and BEFORE UPDATE.
create or replace function synapsedb.wanted_settings_triggers(relation oid)
    returns table (name name, function regproc, type integer, arguments text[], columns name[])
language plpgsql set search_path = pg_catalog, pg_temp as $wanted$
declare
    domain_checks constant oid[] := synapsedb.domain_checks(relation);
    functions constant oid[] := synapsedb.session_functions(string_agg(expression, ' ')) from (
        select conbin::text from pg_constraint where conrelid = relation
        union all
        select conbin::text from pg_constraint where oid = any (domain_checks)
        union all
        select nullif(concat(indexprs, indpred), '') from pg_index where indrelid = relation
        union all
        select (select adbin::text from pg_attrdef where (adrelid, adnum) = (relation, attnum)) from pg_attribute
        where attrelid = relation and attgenerated <> ''
        union all
        select (select partexprs::text from pg_partitioned_table where partrelid = relid) from pg_partition_ancestors(relation)
    ) stored (expression);
begin
    if coalesce(functions, '{}') = '{}' then
        return;
    end if;
    return query values ('synapsedb_settings'::name, 'synapsedb.capture_writer_settings'::regproc, 30, '{}'::text[], '{}'::name[]),
        ('synapsedb_settings_end', 'synapsedb.capture_writer_settings', 28, '{}', '{}');
    return query
        select synapsedb.note_trigger_name(n.arguments, n.columns), 'synapsedb.note_writer_setting'::regproc, n.* from (
            select 18, array['recomputed', g.name::text collate "default"], g.inputs
            from synapsedb.generated_inputs(relation) g
            union all
            -- A generated column may read what the previous statement has written.
            select 30, array['boundary'], null where exists (select from synapsedb.generated_inputs(relation))
            union all
            select 30, array['parameter', parameter], null from unnest(synapsedb.parameters_used_by(relation, array_to_string(
                functions::regprocedure[]::text[] || array(select pg_get_constraintdef(k) from unnest(domain_checks) k), ' '))) parameter
            where parameter ~ '^(?!synapsedb[.]).*[.]'
                and not exists (select from pg_settings s where s.name = parameter and s.context <> 'user')
        ) n (type, arguments, columns);
end
$wanted$;

-- Serializes changes to a table's triggers, and invalidates the cached ones. With a stronger table lock, two parallel CREATE
-- INDEX statements would deadlock.
create or replace function synapsedb.lock_settings_triggers(relation regclass) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $lock$
begin
    execute format('lock table only %s in access share mode', relation);
    perform synapsedb.override_relation(relation, has_triggers => true);
end
$lock$;

create or replace function synapsedb.add_settings_trigger(relation oid, name name, function regproc, type integer,
    arguments text[], columns name[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $add$
declare
    numbers constant text := array_to_string(array(
        select attnum from pg_attribute where attrelid = relation and attname = any (columns) order by attnum), ' ');
begin
    -- An inheritance parent may have none of the columns.
    if columns <> '{}' and numbers = ''
        or exists (select from pg_trigger where (tgrelid, tgname) = (relation, name) and tgattr::text = numbers)
    then
        return;
    end if;
    perform synapsedb.lock_settings_triggers(relation);
    perform synapsedb.delete_trigger(oid) from pg_trigger where (tgrelid, tgname) = (relation, name);
    perform synapsedb.insert_trigger(relation, name, function, type, 'A', arguments, numbers::int2vector);
end
$add$;

create or replace function synapsedb.with_ancestors(tables oid[]) returns setof oid
language plpgsql rows 2 set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
set plan_cache_mode = force_generic_plan as $ancestors$
begin
    return query with recursive family (id) as (
        select unnest(tables) union select unnest(array(select inhparent from pg_inherits where inhrelid = id)) from family) table family;
end
$ancestors$;

-- The cached plans date from when the catalogs were small, and must not scan them in a migration of thousands of tables.
create or replace function synapsedb.refresh_settings_triggers(tables oid[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
set plan_cache_mode = force_generic_plan as $refresh$
declare
    t record;
    wanted record;
    existing record;
    names name[];
begin
    for t in
        select oid, relhassubclass, relhastriggers, relpersistence from pg_class
        where oid = any (tables) and relkind in ('r', 'p') and relpersistence <> 't' and relnamespace <> 'synapsedb'::regnamespace
    loop
        names := '{}';
        for wanted in select * from synapsedb.wanted_settings_triggers(t.oid) where t.relpersistence = 'p' loop
            names := names || wanted.name;
            perform synapsedb.add_settings_trigger(id, wanted.name, wanted.function, wanted.type, wanted.arguments, wanted.columns)
            from synapsedb.with_ancestors(array[t.oid]) id
            where (select relkind <> 'f' from pg_class where oid = id);
        end loop;
        continue when not t.relhastriggers;
        for existing in
            select oid, tgname, tgisinternal and tgenabled = 'A' as is_intact from pg_trigger
            where tgrelid = t.oid and synapsedb.is_settings_trigger(tgfoid)
        loop
            -- A parent keeps its triggers, because checking all its descendants would be too slow.
            if existing.tgname <> all (names) and not t.relhassubclass then
                perform synapsedb.lock_settings_triggers(t.oid), synapsedb.delete_trigger(existing.oid);
            elsif not existing.is_intact then
                perform synapsedb.lock_settings_triggers(t.oid);
                perform synapsedb.update_trigger(existing.oid, is_internal => true, mode => 'A');
            end if;
        end loop;
    end loop;
    if current_setting('server_version_num')::integer < 160000 then
        perform synapsedb.compensate_merge_defect(tables);
    end if;
end
$refresh$;

-- The tables that the current DDL command has created, altered or indexed. Of their descendants, it has locked those that it
-- has changed.
create or replace function synapsedb.tables_of_command() returns oid[]
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
set plan_cache_mode = force_generic_plan as $tables$
declare
    tables constant oid[] := array(
        select coalesce((select indrelid from pg_index where indexrelid = objid), objid) from pg_event_trigger_ddl_commands()
        where classid = 'pg_class'::regclass and schema_name not in ('pg_temp', 'synapsedb'));
begin
    if not exists (select from pg_class where oid = any (tables) and relhassubclass) then
        return tables;
    end if;
    return tables || array(
        with recursive family (id) as (
            select unnest(tables) union select unnest(array(select inhrelid from pg_inherits where inhparent = id)) from family)
        table family intersect select relation from pg_lock_status() where pid = pg_backend_pid());
end
$tables$;

-- The tables whose generated columns or checks call an immutable function, also through other immutable functions. PostgreSQL
-- records no dependencies for the text of a function, so those callers are found by name.
create or replace function synapsedb.tables_calling(function oid) returns oid[]
language plpgsql set search_path = pg_catalog, pg_temp set jit = off as $calling$
declare
    functions oid[] := array[function];
begin
    -- An old snapshot can show two versions of a function that its transaction has replaced.
    if exists (select from pg_proc where oid = function and provolatile = 'i')
        and exists (select from pg_trigger where tgname = 'synapsedb_settings')
    then
        functions := array(with recursive callers (id) as (
            select function union
            select c.oid from callers join pg_proc p on p.oid = id join pg_namespace n on n.oid = p.pronamespace
            join pg_proc c on c.oid >= 16384 and c.provolatile = 'i'
            cross join lower(synapsedb.routine_source(c.oid, c.prosrc)) source
            where strpos(source, lower(p.proname)) > 0
                and (c.pronamespace = n.oid or n.nspname = 'public' or strpos(concat(source, c.proconfig), lower(n.nspname)) > 0))
            table callers);
    end if;
    return array(
        select coalesce((select conrelid from pg_constraint where tableoid = d.classid and oid = d.objid and contype = 'c'
                and exists (select from pg_proc where oid = d.refobjid and provolatile = 'i')),
            (select attrelid from pg_attrdef e join pg_attribute on (attrelid, attnum, attgenerated) = (adrelid, adnum, 's')
                where e.tableoid = d.classid and e.oid = d.objid))
        from pg_depend d where refclassid = 'pg_proc'::regclass and refobjid = any (functions));
end
$calling$;

create or replace function synapsedb.refresh_settings_after_ddl() returns event_trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $after$
begin
    if tg_tag = 'ALTER DOMAIN' then
        perform synapsedb.refresh_settings_triggers(array(select attrelid from pg_attribute where atttypid >= 16384))
        where exists (select from pg_event_trigger_ddl_commands() c join pg_constraint k on k.contypid = c.objid
            where synapsedb.session_functions(k.conbin::text) <> '{}');
    elsif tg_tag = 'CREATE FUNCTION' then
        if synapsedb.captures_ddl() then
            perform synapsedb.await_local_writers(synapsedb.tables_calling(objid)) from pg_event_trigger_ddl_commands();
        end if;
        -- A replaced function may read further custom parameters. With EXISTS, the planner would search every function.
        perform synapsedb.refresh_settings_triggers(array(select tgrelid from pg_trigger where tgname = 'synapsedb_settings'))
        from pg_event_trigger_ddl_commands() c
        where c.schema_name !~ '^(pg_|synapsedb$)' and (
            select bool_or(provolatile = 'i' and synapsedb.routine_source(oid, prosrc) ~* 'current_setting')
            from pg_proc where oid = c.objid);
    else
        perform synapsedb.refresh_settings_triggers(synapsedb.tables_of_command()
            || nullif(current_setting('synapsedb.exposed_triggers', true), '')::oid[]);
    end if;
end
$after$;

-- Only a superuser may run DISABLE TRIGGER ALL or ENABLE TRIGGER ALL on a table with an internal trigger. The triggers are
-- therefore ordinary ones until the end of such a statement. Its table is not known yet; a wrong guess changes no result.
create or replace function synapsedb.expose_settings_triggers() returns event_trigger
language plpgsql set search_path = pg_catalog, pg_temp as $invoker$
declare
    ignored text;
begin
    ignored := synapsedb.expose_settings_triggers_as(current_user) as verified;
end
$invoker$;

create or replace function synapsedb.expose_settings_triggers_as(claimed name) returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $expose$
declare
    -- An owner's statement that the agent repeats needs this too.
    caller constant name := coalesce(synapsedb.verified_caller(claimed), claimed);
    source text;
    exposed record;
    tables oid[];
begin
    get diagnostics source = pg_context;
    source := source || left(current_query(), 100000);
    if source ~* 'able\s+trigger\s+all' then
        source := lower(source);
        for exposed in
            select t.oid, tgrelid from pg_trigger t join pg_class c on c.oid = tgrelid
            where tgname ~ '^(synapsedb_setting|~synapsedb_generated)' and tgisinternal
                and strpos(source, lower(c.relname)) > 0 and pg_has_role(caller, c.relowner, 'usage')
        loop
            perform synapsedb.update_trigger(exposed.oid, is_internal => false);
            tables := tables || exposed.tgrelid;
        end loop;
    end if;
    source := set_config('synapsedb.exposed_triggers', coalesce(tables::text, ''), true);
end
$expose$;

revoke all on function synapsedb.wanted_settings_triggers(oid), synapsedb.lock_settings_triggers(regclass),
    synapsedb.add_settings_trigger(oid, name, regproc, integer, text[], name[]), synapsedb.with_ancestors(oid[]),
    synapsedb.refresh_settings_triggers(oid[]) from public;

do $triggers$
begin
    if not exists (select from pg_catalog.pg_event_trigger where evtname = 'synapsedb_writer_settings') then
        create event trigger synapsedb_writer_settings on ddl_command_end
            when tag in ('CREATE TABLE', 'CREATE TABLE AS', 'SELECT INTO', 'CREATE SCHEMA', 'CREATE INDEX', 'ALTER TABLE',
                'ALTER DOMAIN', 'CREATE FUNCTION')
            execute function synapsedb.refresh_settings_after_ddl();
        create event trigger synapsedb_writer_settings_start on ddl_command_start when tag in ('ALTER TABLE')
            execute function synapsedb.expose_settings_triggers();
        alter event trigger synapsedb_writer_settings enable always;
        alter event trigger synapsedb_writer_settings_start enable always;
    end if;
end
$triggers$;
