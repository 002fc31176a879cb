-- Repeats a statement as the role that ran it at its origin. An ordinary role's statement runs in its owner function
-- (as_owner.sql), so nothing in it can gain the agent's privileges.
drop function if exists synapsedb.ddl_runner(), synapsedb.give_runner(text, text), synapsedb.rest_ddl();

-- A superuser may do anything, so its statements run directly: PostgreSQL rejects some of them inside such a function.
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

-- Restarts the sequence that a statement alters.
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

-- Runs a statement as a role, or as the caller if the role is null. Other sessions queue behind a lock request, so each attempt
-- waits briefly and a pause follows it. The caller's lock_timeout limits the total time. The short deadlock_timeout makes
-- autovacuum give way during an attempt. A statement that has only just fit into the stack at its origin needs more of it here.
create or replace function synapsedb.run_with_lock_retries(as_role text, with_path text, statement text) returns void
language plpgsql set search_path = pg_catalog, pg_temp set deadlock_timeout = '80ms' as $retry$
declare
    own_timeout constant text := current_setting('lock_timeout');
    prepared constant bigint := synapsedb.protocol_statements();
    deadline timestamptz;
    attempt_ms integer := 100;
    has_more_stack boolean := false;
    ignored text;
begin
    loop
        begin
            ignored := set_config('lock_timeout', attempt_ms::text, true);
            if as_role is null then
                execute statement;
            else
                perform synapsedb.run_as(as_role, with_path, statement);
            end if;
            ignored := pg_catalog.set_config('lock_timeout', own_timeout, true);
            return;
        exception when statement_too_complex then
            if has_more_stack or synapsedb.protocol_statements() <> prepared then
                raise;
            end if;
            has_more_stack := true;
            ignored := set_config('max_stack_depth', (pg_size_bytes(current_setting('max_stack_depth')) / 1024 + 256)::text, true);
            continue;
        when lock_not_available then
            deadline := coalesce(deadline, clock_timestamp() + nullif(own_timeout, '0')::interval);
            -- A rollback does not restore a prepared statement that the role's code has deallocated.
            if clock_timestamp() >= deadline or synapsedb.protocol_statements() <> prepared then
                raise;
            end if;
        end;
        perform pg_sleep(attempt_ms / 1000.0);
        attempt_ms := least(2 * attempt_ms, 400);
    end loop;
end
$retry$;

-- Precedes every replicated statement.
create or replace function synapsedb.prepare_for_ddl(statement text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $prepare$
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
end
$prepare$;

-- `settings` are those of the user's session; the agent's are restored afterwards.
create or replace function synapsedb.run_with_settings(as_role text, with_path text, statement text, settings jsonb) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $with$
declare
    before constant jsonb := synapsedb.adopt_settings(as_role, statement, settings, true);
begin
    perform synapsedb.run_with_lock_retries(as_role, with_path, statement);
    perform pg_catalog.set_config(key, value, true) from pg_catalog.jsonb_each_text(before);
    if left(statement, 10000) ~* '\madd\M.*\mvalue\M' then
        perform synapsedb.permit_added_enum_values();
    end if;
end
$with$;

-- Applies a replicated statement.
drop function if exists synapsedb.run_ddl(text, text, text);
create or replace function synapsedb.run_ddl(as_role text, with_path text, statement text, settings json) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $run$
declare
    state constant jsonb := settings ->> 'synapsedb.local_state';
    prepared bigint;
begin
    if (statement like 'CREATE %INDEX IF NOT EXISTS %' or exists (select from synapsedb.pending_ddl))
        and not synapsedb.admit_ddl(statement)
    then
        return;
    end if;
    perform synapsedb.prepare_for_ddl(statement);
    if settings -> 'synapsedb.computed_rows' is not null then
        perform synapsedb.run_with_computed_rows(as_role, with_path, statement, settings::jsonb);
        return;
    elsif settings -> 'synapsedb.script_tables' is not null then
        perform synapsedb.run_script(as_role, with_path, statement, settings::jsonb);
        return;
    elsif settings -> 'synapsedb.refresh' is not null then
        perform synapsedb.discard_failed_refreshes((settings ->> 'synapsedb.refresh')::jsonb);
    end if;
    if state is not null or left(statement, 10000) ~* '^\s*alter\s+sequence\s' then
        prepared := synapsedb.protocol_statements();
        begin
            perform synapsedb.run_with_settings(as_role, with_path, statement, settings::jsonb);
            return;
        exception when data_exception or integrity_constraint_violation then
            if synapsedb.protocol_statements() <> prepared then
                raise;
            elsif state is null then
                -- An earlier release has sent the statement.
                perform synapsedb.rewind(with_path, statement);
            elsif not synapsedb.adjust_local_state(state, sqlstate) then
                raise;
            end if;
        end;
    end if;
    perform synapsedb.run_with_settings(as_role, with_path, statement, settings::jsonb);
end
$run$;

revoke all on function synapsedb.run_ddl(text, text, text, json), synapsedb.run_as(text, text, text),
    synapsedb.rewind(text, text), synapsedb.run_with_lock_retries(text, text, text), synapsedb.prepare_for_ddl(text),
    synapsedb.run_with_settings(text, text, text, jsonb) from public;
