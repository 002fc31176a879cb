-- The settings under which other nodes run a statement. synapsedb.meaning() records those that can affect any statement.
-- Reading pg_settings takes as long as a simple statement, so the others are recorded only for statements that evaluate
-- expressions or queries.

-- The custom parameters that a text reads. PostgreSQL cannot list the custom parameters of a session.
create or replace function synapsedb.parameters_in(source text) returns text[]
language sql immutable set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $in$
    select array(select distinct lower(coalesce(found[1], found[2])) from regexp_matches(source,
        'current_setting"?\s*\(\s*''+(\w+(?:\.\w+)+)''|\mset\s+"?([\w.]+)"?\s+from\s+current\M', 'gi') found)
$in$;

-- The custom parameters that are read by a relation's query, policies and check constraints, by the functions that a text
-- calls, and by everything that those use.
create or replace function synapsedb.parameters_used_by(relation oid, source text) returns text[]
language plpgsql stable set search_path = pg_catalog, pg_temp set standard_conforming_strings = on set jit = off
set enable_seqscan = off set plan_cache_mode = force_generic_plan as $used$
begin
    return (
        with recursive used (class, object, definition) as (
            values ('pg_class'::regclass::oid, relation, source collate "C")
            union
            select next.* from used u cross join lateral (
                select 'pg_rewrite'::regclass::oid, r.oid, pg_get_ruledef(r.oid) from pg_rewrite r
                    where u.class = 'pg_class'::regclass and r.ev_class = u.object and r.ev_type = '1'
                union all
                select 'pg_policy'::regclass, p.oid, pg_get_expr(p.polqual, p.polrelid) from pg_policy p
                    where u.class = 'pg_class'::regclass and p.polrelid = u.object
                union all
                select 'pg_constraint'::regclass, k.oid, pg_get_constraintdef(k.oid) from pg_constraint k
                    where u.class = 'pg_class'::regclass and k.conrelid = u.object and k.contype = 'c'
                union all
                select d.refclassid, d.refobjid, '' from pg_depend d
                    where u.class <> 'pg_class'::regclass and (d.classid, d.objid) = (u.class, u.object)
                        and d.refclassid = 'pg_class'::regclass and d.refobjid >= 16384
                union all
                -- By name, because PostgreSQL records no dependencies for the text of a function.
                select 'pg_proc'::regclass, p.oid, synapsedb.routine_source(p.oid, p.prosrc)
                    from (select distinct word[1] from regexp_matches(u.definition, '(\w+)"?\s*\(', 'g') word) called
                    join pg_proc p on p.proname = any (array[called.word, lower(called.word)]::name[])
                    where p.oid >= 16384 and p.pronamespace <> 'synapsedb'::regnamespace
            ) next)
        select synapsedb.parameters_in(string_agg(definition, ' ')) from used where definition ~* 'current_setting');
end
$used$;

-- Adds the settings of the session that the statement depends on to a captured statement.
create or replace function synapsedb.with_session_settings(captured jsonb, object oid) returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $with$
declare
    tag constant text := captured ->> 'tag';
    source text := captured ->> 'query';
    is_routine constant boolean := tag ~ '^(CREATE|ALTER) (FUNCTION|PROCEDURE|ROUTINE)$';
    is_long constant boolean := octet_length(source) > 10000;
    text_key text;
    named text[];
    fixed text;
begin
    if not (is_routine or current_setting('allow_system_table_mods')::boolean or tag in ('ALTER TABLE', 'ALTER DOMAIN',
        'CREATE INDEX', 'CREATE COLLATION', 'CREATE EXTENSION', 'ALTER EXTENSION', 'CREATE MATERIALIZED VIEW',
        'REFRESH MATERIALIZED VIEW'))
        or tag = 'ALTER TABLE' and not is_long
            and source !~* '\m(add|type|validate|attach|detach|expression|logged|unlogged|method|tablespace)\M'
    then
        return captured;
    end if;
    if is_long then
        -- A long text is searched once, however many statements it has.
        text_key := concat_ws(' ', extract(epoch from statement_timestamp()), octet_length(source), hashtext(source));
        if split_part(current_setting('synapsedb.parameters', true), '#', 1) is distinct from text_key then
            perform set_config('synapsedb.parameters', text_key || '#' || synapsedb.parameters_in(source)::text, false);
        end if;
        named := split_part(current_setting('synapsedb.parameters'), '#', 2);
        source := '';
    else
        named := synapsedb.parameters_in(source);
    end if;
    if is_routine then
        -- SET ... FROM CURRENT would store the apply worker's value.
        select string_agg(format('set %I = %L', split_part(entry, '=', 1), substr(entry, strpos(entry, '=') + 1)), ' ') into fixed
            from pg_proc p, unnest(p.proconfig) entry
            where p.oid = object and lower(split_part(entry, '=', 1)) = any (named)
                and entry !~ '^(search_path|temp_tablespaces|\w+_preload_libraries)=';
        if fixed is null then
            return captured;
        end if;
        captured := captured || jsonb_build_object('then', format('alter routine %s %s', object::regprocedure, fixed));
    else
        if tag = 'ALTER TABLE' and exists (select from pg_policy) then
            -- The validation of a foreign key reads both of its tables, subject to their policies.
            named := named || array(select unnest(synapsedb.parameters_used_by(polrelid, '')) from (
                select distinct on (pg_get_expr(polqual, polrelid)) polrelid from pg_policy
                where polrelid = any (array(select relation from pg_lock_status() where pid = pg_backend_pid()))) protected);
        end if;
        named := named || synapsedb.parameters_used_by(object, source);
    end if;
    return captured || jsonb_build_object('session', (
        select coalesce(jsonb_object_agg(name, current_setting(name, true)), '{}')
        from pg_settings s full join (select distinct unnest(named)) n (name) using (name)
        where name !~* '^(synapsedb\.|plpgsql\.extra_)' and current_setting(name, true) is not null and case
            when s.context is null then strpos(name, '.') > 0
            when s.context not in ('user', 'superuser') then false
            -- The agent overrides these, so the other node cannot fall back on its own configuration.
            when name in ('jit', 'plan_cache_mode', 'enable_seqscan', 'enable_hashjoin', 'enable_mergejoin',
                'gin_fuzzy_search_limit') then true
            else s.source in ('global', 'database', 'user', 'database user', 'client', 'session') and (
                name ~ '\.|^(enable_|geqo|jit_[aeiot]|parallel_|m(in|ax)_parallel_)|_(cost|collapse_limit|io_concurrency)$'
                or name in ('work_mem', 'hash_mem_multiplier', 'effective_cache_size', 'constraint_exclusion',
                    'recursive_worktable_factor', 'temp_tablespaces', 'temp_file_limit', 'max_stack_depth',
                    'gin_pending_list_limit', 'icu_validation_level', 'allow_system_table_mods', 'dynamic_library_path',
                    'extension_control_path')) end));
end
$with$;

-- Replaces the agent's settings with those of the user's session, and returns the previous values. The role itself sets them,
-- because a parameter that was a mere placeholder on the origin can be reserved to superusers here.
create or replace function synapsedb.adopt_settings(as_role text, statement text, settings jsonb, is_local boolean) returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp as $adopt$
declare
    previous jsonb := '{}';
    setting record;
    ignored text;
begin
    if statement not like 'select synapsedb.%' then
        -- A statement that succeeded with row_security = off has the same result with it on.
        settings := '{"row_security": "on", "enable_seqscan": "on", "enable_hashjoin": "on", "enable_mergejoin": "on",
            "plan_cache_mode": "auto"}' || coalesce(settings, '{}');
    end if;
    if to_regrole(quote_ident(as_role)) is not null then
        ignored := set_config('role', as_role, true);
    end if;
    for setting in select key, value from jsonb_each_text(settings) loop
        begin
            ignored := current_setting(setting.key, true);
            continue when ignored = setting.value;
            if set_config(setting.key, setting.value, is_local) is not null then
                previous := previous || jsonb_build_object(setting.key, ignored);
            end if;
        exception when undefined_object or invalid_name or insufficient_privilege or invalid_parameter_value
            or cant_change_runtime_param
        then
            -- Another version, or another set of extensions and locales, matters only where it would change the result.
            if setting.key ~ '^(default_|TimeZone|timezone_)' or setting.key ~ '^lc_'
                and statement ~* 'money|to_(char|number|date|timestamp)|materialized'
            then
                raise;
            end if;
        end;
    end loop;
    ignored := set_config('role', 'none', true);
    return previous;
end
$adopt$;

revoke all on function synapsedb.parameters_in(text), synapsedb.parameters_used_by(oid, text),
    synapsedb.with_session_settings(jsonb, oid), synapsedb.adopt_settings(text, text, jsonb, boolean) from public;
