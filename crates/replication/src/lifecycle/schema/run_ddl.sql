-- Repeats a statement as the role that ran it at its origin. An ordinary role's statement runs in its owner function
-- (as_owner.sql), so nothing in it can become the applier.
drop function if exists synapsedb.ddl_runner(), synapsedb.give_runner(text, text), synapsedb.rest_ddl();

-- A superuser may do anything, so its statements run directly: inside of such a function some are refused.
create or replace function synapsedb.run_as(as_role text, with_path text, statement text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $run$
declare
    role record;
begin
    select oid, rolsuper into role from pg_authid where rolname = as_role;
    if not found and current_setting('synapsedb.ordinary_role', true) = 'true' then
        raise exception 'role "%" does not exist', as_role using errcode = 'undefined_object',
            hint = 'Create the role that ran the statement, then retry the statement.';
    elsif not found then
        raise warning 'superuser "%" does not exist on this node: its statement runs as the agent', as_role;
        perform set_config('search_path', with_path, true);
        execute statement;
    elsif role.rolsuper then
        perform set_config('role', as_role, true);
        perform set_config('search_path', with_path, true);
        execute statement;
        perform pg_catalog.set_config('role', 'none', true);
    else
        perform from synapsedb.as_role(role.oid, with_path, statement, null) as r (n bigint);
        perform synapsedb.finish_owner_code();
    end if;
end
$run$;

-- Puts the sequence that a statement alters back to its beginning.
create or replace function synapsedb.rewind(with_path text, statement text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $rewind$
declare
    name constant text := (regexp_match(statement,
        '(?i)^\s*alter\s+sequence\s+(?:if\s+exists\s+)?((?:"(?:[^"]|"")+"|[^\s;."]+)(?:\.(?:"(?:[^"]|"")+"|[^\s;."]+))?)'))[1];
    sequence regclass;
begin
    -- Only the name is resolved in the user's search_path.
    perform set_config('search_path', with_path, true);
    sequence := name;
    set local search_path = pg_catalog, pg_temp;
    perform setval(sequence, seqstart, false) from pg_sequence where seqrelid = sequence;
end
$rewind$;

-- `settings` are those that decide what the statement means; they are as before afterwards.
drop function if exists synapsedb.run_ddl(text, text, text);
create or replace function synapsedb.run_ddl(as_role text, with_path text, statement text, settings json) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $run$
declare
    before json;
    setting record;
begin
    -- Pending triggers must not fire as the role of this statement.
    perform synapsedb.finish_owner_code();
    perform pg_catalog.set_config('check_function_bodies', 'off', true);
    perform synapsedb.make_room(statement);
    if left(statement, 10000) ~* '^\s*(grant|revoke|drop\s+(owned|function|schema|extension))|\m(owner|tablespace)\M' then
        perform synapsedb.settle_globals_if_changed(false, true, false);
    elsif pg_catalog.current_setting('synapsedb.roles', true) is distinct from synapsedb.roles_mark(true) then
        perform synapsedb.settle_globals_if_changed(false, true, true);
    end if;
    select pg_catalog.json_object_agg(key, pg_catalog.current_setting(key, true)) into before
        from pg_catalog.json_each_text(settings)
        where value is distinct from pg_catalog.current_setting(key, true);
    for setting in select s.key, s.value from pg_catalog.json_each_text(settings) s
        where s.key in (select pg_catalog.json_object_keys(before)) loop
        perform pg_catalog.set_config(setting.key, setting.value, true);
    end loop;
    if statement !~* '^\s*alter\s+sequence\s' then
        perform synapsedb.run_as(as_role, with_path, statement);
    else
        begin
            perform synapsedb.run_as(as_role, with_path, statement);
        exception when invalid_parameter_value then
            -- This node gives higher numbers than the sequence now has: it gets others afterwards.
            perform synapsedb.rewind(with_path, statement);
            perform synapsedb.run_as(as_role, with_path, statement);
        end;
    end if;
    perform pg_catalog.set_config(key, value, true) from pg_catalog.json_each_text(before);
end
$run$;

revoke all on function synapsedb.run_ddl(text, text, text, json), synapsedb.run_as(text, text, text), synapsedb.rewind(text, text)
    from public;
