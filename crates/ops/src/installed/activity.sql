-- The view synapsedb.activity, and the functions that cancel and terminate the sessions that it lists.
--
-- The agent collects the rows for each query. Request and response pass through files in pg_stat_tmp, which backups omit. Unlike
-- a table, a file works in every database, in read-only transactions and under any snapshot.

-- A message is one line: a ticket, a space, and JSON in hexadecimal. A null body clears the file.
create or replace function synapsedb.write_message(file text, ticket text, body bytea) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $write$
begin
    execute format('copy (select %L where %L) to %L', ticket || ' ' || encode(body, 'hex'), body is not null,
        current_setting('data_directory') || '/pg_stat_tmp/' || file);
end
$write$;

-- Returns no row unless the file has a complete message.
create or replace function synapsedb.read_message(file text) returns table (ticket text, body bytea)
language sql set search_path = pg_catalog, pg_temp as $read$
    select split_part(line, ' ', 1), decode(split_part(line, ' ', 2), 'hex')
    from pg_read_file('pg_stat_tmp/' || file, 0, 1000000000, true) line where right(line, 1) = chr(10)
$read$;

create or replace function synapsedb.call_agent(request json) returns json language plpgsql
set search_path = pg_catalog, pg_temp set client_min_messages = error set standard_conforming_strings = on as $call$
declare
    -- The number of the backend's slot, so that the number of files is limited.
    slot constant text := (select split_part(virtualtransaction, '/', 1) from pg_locks where pid = pg_backend_pid() limit 1);
    own_ticket constant text := gen_random_uuid();
    deadline constant timestamptz := clock_timestamp() + interval '15 s';
    response bytea;
begin
    perform synapsedb.write_message('synapsedb_request_' || slot, own_ticket, convert_to(request::text, 'UTF8'));
    perform pg_stat_clear_snapshot();
    perform pg_terminate_backend(pid) from pg_stat_activity
        where usename = current_user and application_name = 'synapsedb activity signal';
    while response is null and clock_timestamp() < deadline loop
        perform pg_sleep(0.005);
        select body into response from synapsedb.read_message('synapsedb_response_' || slot) where ticket = own_ticket;
    end loop;
    perform synapsedb.write_message('synapsedb_request_' || slot, null, null),
        synapsedb.write_message('synapsedb_response_' || slot, null, null);
    if response is null then
        raise exception 'the agent of this node does not respond' using errcode = 'object_not_in_prerequisite_state',
            hint = 'Connect to another node, or run `synapsedb activity`.';
    end if;
    begin
        return convert_from(response, 'UTF8');
    exception when untranslatable_character then
        -- A statement from a database with another encoding.
        return replace(regexp_replace(replace(encode(response, 'escape'), '\\', chr(1)), '\\\d{3}', '?', 'g'), chr(1), '\');
    end;
end
$call$;

create or replace function synapsedb.all_sessions() returns setof json
language plpgsql set search_path = pg_catalog, pg_temp as $sessions$
declare
    response constant json := synapsedb.call_agent('"list"');
    node text;
begin
    for node in select json_array_elements_text(response -> 'unreachable') loop
        raise warning 'node % does not respond; its sessions are missing or incomplete', node;
    end loop;
    return query select json_array_elements(response -> 'sessions');
end
$sessions$;

-- The sessions whose details pg_stat_activity would show to the role.
create or replace function synapsedb.visible_sessions() returns json[]
language plpgsql set search_path = pg_catalog, pg_temp as $invoker$
begin
    return synapsedb.visible_sessions_as(current_user) as verified;
end
$invoker$;

create or replace function synapsedb.visible_sessions_as(claimed name) returns json[]
language plpgsql security definer set search_path = pg_catalog, pg_temp as $visible$
declare
    caller constant name := synapsedb.verified_caller(claimed);
begin
    return array(select session from synapsedb.all_sessions() session
        where pg_has_role(caller, 'pg_read_all_stats', 'usage')
            or pg_has_role(caller, to_regrole(quote_ident(session ->> 'usename')), 'usage'));
end
$visible$;

call synapsedb.ensure_view('synapsedb.activity', $query$
    select s.* from pg_catalog.unnest(synapsedb.visible_sessions()) session, pg_catalog.json_to_record(session) s (
        id bigint, node integer, pid integer, router integer, endpoint text, datname name, usename name, application_name text,
        client_addr inet, client_port integer, session_start timestamptz, xact_start timestamptz, query_start timestamptz,
        state text, wait_event_type text, wait_event text, query text)
$query$);
grant select on synapsedb.activity to public;

-- Requires the same privileges as pg_cancel_backend() and pg_terminate_backend().
create or replace function synapsedb.signal_session(id bigint, signal text) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $invoker$
begin
    return synapsedb.signal_session_as(current_user, id, signal) as verified;
end
$invoker$;

create or replace function synapsedb.signal_session_as(claimed name, id bigint, signal text) returns boolean
language plpgsql strict security definer set search_path = pg_catalog, pg_temp as $signal$
declare
    caller constant name := synapsedb.verified_caller(claimed);
    target constant text := (select s ->> 'usename' from synapsedb.all_sessions() s where (s ->> 'id')::bigint = id limit 1);
    response json;
begin
    if target is null then
        raise warning 'session % does not exist', id;
        return false;
    end if;
    if not exists (
        select from pg_roles c left join pg_roles t on t.rolname = target
        where c.rolname = caller and (c.rolsuper
            or not t.rolsuper and (pg_has_role(c.oid, t.oid, 'usage') or pg_has_role(c.oid, 'pg_signal_backend', 'usage'))))
    then
        raise exception 'permission denied to % session %', signal, id using errcode = 'insufficient_privilege',
            detail = 'This requires the privileges of the session''s role or of "pg_signal_backend". '
                'Only superusers can signal the sessions of superusers.';
    end if;
    response := synapsedb.call_agent(json_build_object('signal', json_build_object('id', id, 'signal', signal, 'usename', target,
        'role', caller, 'session_user', session_user, 'database', current_database(), 'pid', pg_backend_pid())));
    if response ->> 'error' is not null then
        raise exception 'could not % session %: %', signal, id, response ->> 'error'
            using errcode = 'object_not_in_prerequisite_state';
    end if;
    return response::text;
end
$signal$;

create or replace function synapsedb.cancel(id bigint) returns boolean language sql
    return synapsedb.signal_session(id, 'cancel');
create or replace function synapsedb.terminate(id bigint) returns boolean language sql
    return synapsedb.signal_session(id, 'terminate');
drop function if exists synapsedb.visible_sessions(name), synapsedb.signal_session(bigint, text, name), synapsedb.verified_role(name);

revoke all on function synapsedb.write_message(text, text, bytea), synapsedb.read_message(text), synapsedb.call_agent(json),
    synapsedb.all_sessions() from public;
