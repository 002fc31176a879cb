-- Decides whether DDL under session_replication_role = replica is captured. Migration tools use that role to disable foreign keys,
-- so it is captured at the endpoints. On a direct connection it stays local, which is how an operator repairs one node.

-- Whether the running DDL is the agent's, inside a client's statement: a function of this schema has set the role.
create or replace function synapsedb.is_internal_ddl() returns boolean
language plpgsql security definer set search_path = pg_catalog, pg_temp as $internal$
declare
    stack text;
begin
    get diagnostics stack = pg_context;
    return exists (select from regexp_matches(replace(stack, '"', ''), 'synapsedb[.]([a-z0-9_]+)[(]', 'g') called
        join pg_proc p on p.proname = called[1]::name and p.pronamespace = 'synapsedb'::regnamespace
        where 'session_replication_role=replica' = any (p.proconfig));
end
$internal$;

-- Runs DDL without replicating it.
create or replace function synapsedb.run_locally(statement text) returns void language plpgsql
set search_path = pg_catalog, pg_temp set session_replication_role = replica as $run$
begin
    execute statement;
end
$run$;
revoke all on function synapsedb.run_locally(text) from public;

-- Uses the login role and the startup packet, which code that runs in the session cannot change.
create or replace function synapsedb.is_agent_login() returns boolean
language plpgsql security definer set search_path = pg_catalog, pg_temp as $agent$
begin
    return (select pg_get_userbyid(usesysid) = current_user from pg_stat_get_activity(pg_backend_pid()))
        and (select reset_val like 'synapsedb %' from pg_settings where name = 'application_name');
end
$agent$;

-- Routers set synapsedb.endpoint in the startup packet. A client that forges it only has its own DDL replicated. Every event
-- trigger calls this function, which has no SET clause so that it can be inlined.
create or replace function synapsedb.captures_ddl() returns boolean language sql volatile
    return case when pg_catalog.current_setting('session_replication_role') <> 'replica' then true
        when pg_catalog.current_setting('synapsedb.endpoint', true) = 'on'
            then not (synapsedb.is_internal_ddl() or synapsedb.is_agent_login())
        else false end;

-- Called at the end of a statement that is not captured, and for the objects that it drops.
create or replace function synapsedb.warn_of_local_ddl(event text, tag text) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $warn$
declare
    stack text;
begin
    if current_setting('application_name') like 'synapsedb %' and current_setting('application_name') <> 'synapsedb migration'
        or (event = 'sql_drop') <> (tag like 'DROP %')
    then
        return false;
    elsif event = 'sql_drop' then
        perform from pg_event_trigger_dropped_objects() where original and not is_temporary;
    else
        perform from pg_event_trigger_ddl_commands() where schema_name is distinct from 'pg_temp' and not in_extension;
    end if;
    get diagnostics stack = pg_context;
    if not found or strpos(stack, 'synapsedb.upkeep_ddl()') > 0 or synapsedb.is_internal_ddl() then
        return false;
    end if;
    raise warning '% is not replicated: it took effect on this node only', tag
        using detail = 'session_replication_role is "replica", and the session is connected directly to the server.',
            hint = 'To change all nodes, connect to an endpoint or reset session_replication_role.';
    return true;
end
$warn$;
grant execute on function synapsedb.is_internal_ddl(), synapsedb.is_agent_login(), synapsedb.captures_ddl(),
    synapsedb.warn_of_local_ddl(text, text) to public;

-- The trigger functions whose names begin with client_ fire in every role, and call captures_ddl(). Earlier releases have them
-- without the prefix and without that call. After a fallback, their agents must not replace the functions that the triggers use.
do $rename$
declare
    name text;
begin
    foreach name in array array['capture_ddl', 'note_start', 'note_drop', 'before_extension', 'start_ddl', 'drain_changed',
        'begin_statement', 'end_statement']
    loop
        continue when to_regproc('synapsedb.' || name) is null;
        execute format(case when to_regproc('synapsedb.client_' || name) is null
            then 'alter function synapsedb.%s() rename to client_%1$s' else 'drop function synapsedb.%s() cascade' end, name);
    end loop;
end
$rename$;
