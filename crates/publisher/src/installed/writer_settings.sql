-- Sends the settings of a writer with its rows, and adopts them on the nodes that evaluate the table's expressions again
-- (decision 063). settings_triggers.sql chooses the tables.
--
-- The triggers are statement triggers, because a row trigger would make every update recompute all generated columns.
-- Statements nest, so synapsedb.settings_stack holds one line for each open statement, the innermost first.

-- Not included are the settings under which the stream's text would be read as another value, such as lc_monetary.
create or replace function synapsedb.writer_setting_names() returns text[] language sql immutable
    return '{TimeZone, timezone_abbreviations, DateStyle, IntervalStyle, extra_float_digits, bytea_output, xmlbinary,
        lc_numeric, lc_time, default_text_search_config}'::text[];

-- Adds a custom parameter, or a generated column that the statement recomputes, to the statement's message.
create or replace function synapsedb.note_writer_setting() returns trigger
language plpgsql set search_path = pg_catalog, pg_temp as $note$
declare
    notes jsonb := coalesce(nullif(current_setting('synapsedb.settings_notes', true), ''), '{"recomputed": [], "parameters": {}}');
begin
    if tg_argv[0] = 'recomputed' then
        notes := jsonb_insert(notes, '{recomputed, 0}', to_jsonb(tg_argv[1]));
    elsif tg_argv[0] = 'boundary' then
        -- The other nodes combine the rows of statements whose messages are equal.
        notes := jsonb_set(notes, '{parameters, synapsedb.statement}', to_jsonb(clock_timestamp()));
    else
        notes := jsonb_set_lax(notes, array['parameters', tg_argv[1]], to_jsonb(current_setting(tg_argv[1], true)),
            true, 'return_target');
    end if;
    perform set_config('synapsedb.settings_notes', notes::text, true);
    return null;
end
$note$;

-- SECURITY DEFINER, because the privilege to emit messages may have been revoked from the writer.
create or replace function synapsedb.emit_writer_settings(timing text, operation text, schemas name[]) returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp as $emit$
declare
    stack text := coalesce(current_setting('synapsedb.settings_stack', true), '');
    notes jsonb;
begin
    if timing = 'AFTER' then
        stack := substr(stack, strpos(stack, chr(10)) + 1);
    else
        notes := nullif(current_setting('synapsedb.settings_notes', true), '');
        stack := jsonb_build_object('schemas', schemas,
            -- With a data-modifying WITH clause, the last message applies to the rows of all tables.
            'parameters', coalesce(nullif(split_part(stack, chr(10), 1), '')::jsonb -> 'parameters', '{}')
                || coalesce(notes -> 'parameters', '{}')
                || (select jsonb_object_agg(name, current_setting(name)) from unnest(synapsedb.writer_setting_names()) name),
            -- MERGE fires the triggers of all its actions before it writes the first row.
            'recomputed', coalesce(case operation when 'UPDATE' then notes
                else nullif(split_part(stack, chr(10), 1), '')::jsonb end -> 'recomputed', '[]'))::text || chr(10) || stack;
    end if;
    stack := set_config('synapsedb.settings_notes', '', true) || set_config('synapsedb.settings_stack', stack, true);
    if stack <> '' then
        perform pg_logical_emit_message(true, 'synapsedb.settings', convert_to(split_part(stack, chr(10), 1), 'UTF8'));
    end if;
end
$emit$;

-- Runs as the writer and with the writer's search_path, which it must read.
create or replace function synapsedb.capture_writer_settings() returns trigger language plpgsql as $capture$
begin
    -- The rows that run_owner_block() applies are not published.
    if coalesce(pg_catalog.current_setting('synapsedb.in_owner_block', true), '') operator(pg_catalog.=) '' then
        perform synapsedb.emit_writer_settings(tg_when, tg_op, pg_catalog.current_schemas(false));
    end if;
    return null;
end
$capture$;

-- A value as the stream has it, whatever the settings are.
create or replace function synapsedb.stream_text(value anyelement) returns text language plpgsql stable strict
set search_path = pg_catalog, pg_temp set datestyle = 'ISO, MDY' set intervalstyle = postgres set timezone = 'UTC'
set extra_float_digits = 3 set bytea_output = hex as $text$
begin
    return format('%s', value);
end
$text$;

-- The writer's schemas in which only roles can create objects that could also become `role`. Any other schema would let the
-- writer choose the code that runs as the table's owner.
create or replace function synapsedb.trusted_schemas(role oid, schemas jsonb) returns text
language plpgsql stable set search_path = pg_catalog, pg_temp as $trusted$
begin
    return (
        select string_agg(quote_ident(n.nspname), ', ' order by s.place)
        from jsonb_array_elements_text(schemas) with ordinality s (name, place) join pg_namespace n on n.nspname = s.name::name
        where n.nspname !~ '^(pg_|synapsedb$)' and not exists (
            select from (select n.nspowner union all select grantee from aclexplode(n.nspacl) where privilege_type = 'CREATE')
                creator (id)
            where case creator.id when 0 then true
                when 'pg_database_owner'::regrole then
                    not pg_has_role((select datdba from pg_database where datname = current_database()), role, 'usage')
                else not pg_has_role(creator.id, role, 'usage') end));
end
$trusted$;

-- Sets the parameters of a message until the next RESET ALL. Any role can forge a message, so a role without privileges sets
-- them, and custom parameters only if the table's expressions read them.
create or replace function synapsedb.adopt_writer_parameters(relation oid, parameters jsonb) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $adopt$
declare
    name text;
    ignored text;
begin
    foreach name in array array(
        select key from jsonb_each_text(parameters)
        where case when key = any (synapsedb.writer_setting_names()) then value <> current_setting(key) else exists (
            select from pg_trigger where tgrelid = relation and tgisinternal
                and tgname = synapsedb.note_trigger_name(array['parameter', key], null)) end)
    loop
        begin
            ignored := set_config('role', case when strpos(name, '.') > 0 then 'pg_database_owner' else 'none' end, true);
            ignored := set_config(name, parameters ->> name, true);
            ignored := set_config('role', 'none', true);
        exception when data_exception or syntax_error_or_access_rule_violation or cant_change_runtime_param
            or feature_not_supported
        then
            -- Few expressions depend on a locale that this node lacks.
            null;
        end;
    end loop;
end
$adopt$;

-- Like as_owner() with `always`, but with the settings of a message unless they are null, and optionally without the first
-- table's skippable checks. `path` is searched after the writer's schemas.
create or replace function synapsedb.as_owner_with(names text[], statement text, columns text, skips_checks boolean,
    deferred boolean, path text, settings jsonb) returns setof record
language plpgsql set search_path = pg_catalog, pg_temp as $with$
declare
    relations constant regclass[] := array(select synapsedb.lock_by_name(quoted) from unnest(names) quoted);
    role constant oid := synapsedb.role_for(relations, true);
begin
    -- as_role() would do this later, and thereby undo what follows.
    if current_setting('synapsedb.pending_role', true) <> role::text then
        perform synapsedb.finish_owner_code();
    end if;
    if skips_checks then
        perform synapsedb.skip_checks(relations[1]);
    end if;
    if settings is not null then
        path := concat_ws(', ', 'pg_catalog', synapsedb.trusted_schemas(
            (select relowner from pg_class where oid = relations[1]), settings -> 'schemas'), coalesce(path, 'pg_temp'));
        perform synapsedb.adopt_writer_parameters(relations[1], settings -> 'parameters');
    end if;
    return query execute format('select * from synapsedb.as_owner($1, $2, $3, true, $4, $5) as r (%s)',
        coalesce(columns, 'n bigint')) using names, statement, columns, deferred, path;
end
$with$;

-- Runs a PL/pgSQL block that applies a group of transactions to these tables, as their common owner. Any other role could be
-- subject to their policies.
create or replace function synapsedb.run_owner_block(names text[], block text, settings jsonb) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $block$
declare
    relations constant oid[] := array(select synapsedb.lock_by_name(quoted) from unnest(names) quoted);
begin
    if (select count(distinct relowner) from pg_class where oid = any (relations)) > 1 then
        raise exception 'tables % have different owners', names using errcode = 'feature_not_supported';
    -- The block cannot tell whether user code has changed a custom parameter.
    elsif exists (select from pg_trigger where tgrelid = any (relations) and tgisinternal and substr(tgargs, 1, 9) = 'parameter') then
        raise exception 'tables % depend on custom parameters', names using errcode = 'feature_not_supported';
    end if;
    perform set_config('synapsedb.in_owner_block', 'on', true);
    perform from synapsedb.as_owner_with(names, 'do ' || quote_literal(block), null, false, false, null, settings) as r (n bigint);
    -- An error during the commit would end the session. A commit with NOTIFY can wait longer than a group's lock timeout.
    set constraints all immediate;
    set local lock_timeout to default;
end
$block$;

grant execute on function synapsedb.emit_writer_settings(text, text, name[]), synapsedb.stream_text(anyelement),
    synapsedb.writer_setting_names() to public;
revoke all on function synapsedb.note_writer_setting(), synapsedb.capture_writer_settings(), synapsedb.trusted_schemas(oid, jsonb),
    synapsedb.adopt_writer_parameters(oid, jsonb), synapsedb.as_owner_with(text[], text, text, boolean, boolean, text, jsonb),
    synapsedb.run_owner_block(text[], text, jsonb) from public;
