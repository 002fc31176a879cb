-- Captures each DDL statement and the settings that determine its meaning. Three event triggers take part:
-- client_note_start before certain statements, client_note_drop when objects are dropped, and client_capture_ddl at the
-- end of every statement. They keep their state in synapsedb.* parameters, which a rollback restores.
--
-- This code runs for every statement of a migration. PL/pgSQL evaluates a simple assignment without the executor;
-- PERFORM or a subquery costs ten times as much. Likewise, even an empty trigger costs ten times as much as a function
-- call.

-- The statements of an extension's script are not captured, because the other nodes repeat CREATE EXTENSION. Changes
-- that fire no event trigger are published before a query fills its new table, and before DROP OWNED selects objects by
-- owner.
create or replace function synapsedb.client_note_start() returns event_trigger language plpgsql
set search_path = pg_catalog, pg_temp as $start$
begin
    if not synapsedb.captures_ddl() then
        return;
    end if;
    if tg_tag in ('CREATE EXTENSION', 'ALTER EXTENSION') then
        -- One character per level: a script can itself contain ALTER EXTENSION.
        perform pg_catalog.set_config('synapsedb.in_extension',
            pg_catalog.concat(pg_catalog.current_setting('synapsedb.in_extension', true), '+'), false);
    elsif pg_catalog.current_setting('synapsedb.in_extension', true) <> '' then
        return;
    elsif tg_tag in ('CREATE TABLE AS', 'SELECT INTO') then
        perform synapsedb.tell_globals();
    end if;
    if tg_tag = 'DROP OWNED' then
        perform synapsedb.tell_given();
    end if;
end
$start$;

-- The setting for the note of the running DROP. A user's event trigger can run another DROP before it is captured.
create or replace function synapsedb.drop_note() returns text language sql stable
    return pg_catalog.concat('synapsedb.dropped',
        nullif(pg_catalog.length(pg_catalog.substr(pg_catalog.current_setting('synapsedb.ddl_depth', true), 2)), 0));

-- Records which objects a DROP has removed. A statement that drops only temporary or internal objects stays local. If
-- it drops both temporary and permanent objects, the permanent ones are published by name.
create or replace function synapsedb.client_note_drop() returns event_trigger language plpgsql
set search_path = pg_catalog, pg_temp as $note$
declare
    dropped record;
begin
    if not synapsedb.captures_ddl() then
        perform synapsedb.warn_of_local_ddl(tg_event, tg_tag);
        return;
    end if;
    if tg_tag not like 'DROP %' or pg_catalog.current_setting('synapsedb.in_extension', true) <> '' then
        return;
    end if;
    select pg_catalog.bool_and(d.is_temporary or d.schema_name in ('synapsedb', 'pg_synapsedb')) filter (where d.original) as is_local,
        pg_catalog.bool_or(d.is_temporary) filter (where d.original) as has_temporary,
        pg_catalog.string_agg(d.object_identity, ', ') filter (where d.original and not d.is_temporary) as lasting,
        pg_catalog.bool_or(d.normal and not d.original) as cascades
        into dropped from pg_catalog.pg_event_trigger_dropped_objects() d;
    perform pg_catalog.set_config(synapsedb.drop_note(), case
        when dropped.is_local then 'nothing'
        when dropped.has_temporary then
            tg_tag || ' ' || dropped.lasting || case when dropped.cascades then ' CASCADE' else '' end
        else 'all' end, false);
    if tg_tag = 'DROP INDEX' then
        perform pg_catalog.set_config('synapsedb.dropped_index', dropped.lasting, true);
    end if;
end
$note$;

-- Puts every DDL statement into the stream, in commit order with the rows. It has no SET clause, so that it sees the
-- caller's search_path; it runs with the caller's privileges and qualifies every name. It is stable for the sake of
-- note_table_changes().
create or replace function synapsedb.client_capture_ddl() returns event_trigger language plpgsql stable as $capture$
declare
    recorded boolean;
begin
    if not synapsedb.captures_ddl() then
        recorded := synapsedb.warn_of_local_ddl(tg_event, tg_tag);
        return;
    elsif tg_tag operator(pg_catalog.=) any ('{ALTER TABLE, ALTER FOREIGN TABLE, ALTER TYPE}') then
        recorded := synapsedb.note_table_changes(tg_tag);
    end if;
    recorded := synapsedb.hand_ddl(tg_tag, pg_catalog.current_setting('search_path'));
end
$capture$;

-- SECURITY INVOKER: it must see the caller's role. The SET clauses make PostgreSQL write its name with the schema and
-- without quotes wherever it is named.
create or replace function synapsedb.hand_ddl(tag text, path text) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp set quote_all_identifiers = off as $hand$
declare
    roles text := coalesce(current_setting('synapsedb.ddl_roles', true), '');
    recorded boolean;
begin
    -- The statement may rely on objects that were just reassigned to this role. A superuser needs no ownership.
    if current_setting('is_superuser') = 'off' and current_setting('synapsedb.owner', true) is distinct from current_user::text then
        perform synapsedb.tell_given();
        perform set_config('synapsedb.owner', current_user::text, false);
    end if;
    -- For changed_default_privileges().
    if strpos(roles, format('<%s>', current_user)) = 0 then
        roles := set_config('synapsedb.ddl_roles', format('%s<%s>', roles, current_user), true);
    end if;
    -- With an assignment, unlike PERFORM, the second line of the callee's context contains only this function's name.
    recorded := synapsedb.record_ddl(tag, current_user, path);
    return recorded;
end
$hand$;

-- Determines what the other nodes must run for a statement, and publishes it. Returns false if the statement stays local.
-- `source` is the query string, `ordinal` is the statement's position in it, and `caller` is the statement's call stack.
create or replace function synapsedb.capture_statement(tag text, role text, path text, caller text, source text,
    ordinal integer, is_batch boolean, is_plain boolean) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $capture$
declare
    -- A long query string is not searched again for each of its statements.
    names_owner constant boolean := not is_plain and (octet_length(source) > 100000 or source ~* E'\\m(owner|tablespace)\\M');
    -- The statement to publish instead of the query string.
    statement text;
    dropped text;
    changes json;
    is_local boolean;
    only_large_objects boolean;
    kind text;
    object oid;
    creates json;
    number integer;
    is_optional boolean;
begin
    if tag like 'DROP %' then
        dropped := coalesce(current_setting(synapsedb.drop_note(), true), '');
        perform set_config(synapsedb.drop_note(), '', false);
        -- DROP OWNED also revokes privileges, which no event trigger reports.
        if dropped in ('', 'nothing') and tag <> 'DROP OWNED' then
            return false;
        end if;
        statement := nullif(nullif(dropped, 'all'), '');
    elsif not is_plain then
        if tag in ('ALTER TABLE', 'ALTER FOREIGN TABLE', 'ALTER TYPE') then
            changes := nullif(current_setting('synapsedb.changed_columns', true), '');
        end if;
        select * into is_local, only_large_objects, kind, object, statement, creates
            from synapsedb.inspect_ddl_commands(tag, source, changes, names_owner);
    end if;
    if not is_plain and (is_local or synapsedb.skips_ddl(tag, kind, only_large_objects)) then
        return false;
    end if;
    if source is null and statement is null and caller like 'SQL function "%' then
        -- The context contains the function's name and the number of the statement in its body.
        number := substring(caller from E'^SQL function "[^\\n]*" statement (\\d+)');
        source := synapsedb.sql_function_source(substring(caller from E'^SQL function "([^\\n]*)" statement '), number, tag);
    end if;
    if statement is null and is_plain is not true then
        perform synapsedb.check_ddl_source(tag, source, caller, is_batch);
    end if;
    if tag in ('CREATE INDEX', 'ALTER INDEX', 'ALTER TABLE', 'COMMENT') and not is_plain then
        is_optional := synapsedb.check_invalid_indexes(tag);
    elsif tag = 'CREATE INDEX' then
        perform synapsedb.check_invalid_indexes(tag) from pg_partitioned_table limit 1;
    end if;
    if tag = 'CREATE INDEX' and not is_plain and (octet_length(source) > 100000 or source ~* 'index[[:space:]]+on') then
        statement := synapsedb.explicit_index_definition(object);
    elsif tag = 'IMPORT FOREIGN SCHEMA' then
        statement := synapsedb.imported_tables();
    elsif tag = 'ALTER TABLE' and coalesce(statement, source) ~* E'\\mconcurrently\\M' then
        raise notice 'the other nodes repeat % without CONCURRENTLY: there, it holds its locks until it completes', tag;
    end if;
    return synapsedb.publish_ddl(tag, role, path, source, statement, object, changes, caller = '', is_plain, names_owner,
        jsonb_build_object('ordinal', ordinal, 'number', number, 'creates', creates, 'optional', nullif(is_optional, false)));
end
$capture$;

-- Publishes the statement that has run. Only hand_ddl(), which passes the true role, may call this function. The caller
-- cannot be forged: PostgreSQL quotes a name such as "synapsedb.hand_ddl", and users cannot create objects in this
-- schema.
drop function if exists synapsedb.record_ddl(text);
drop function if exists synapsedb.record_ddl(text, text);
create or replace function synapsedb.record_ddl(tag text, role text, path text) returns boolean
language plpgsql security definer set search_path = pg_catalog, pg_temp as $record$
declare
    stack text;
    language text;
    noted text;
    -- The call stack of the statement; empty if a client sent it.
    caller text;
    -- The query string that contains the statement, and the statement's position in it.
    source text;
    ordinal integer := 1;
    -- The query string may contain several statements.
    is_batch boolean;
    is_plain boolean;
begin
    get diagnostics stack = pg_context;
    if strpos(stack, 'PL/pgSQL function ') <> 1 then
        -- The context is read in English, whatever the caller's language is.
        language := current_setting('lc_messages');
        noted := set_config('lc_messages', 'C', true);
        get diagnostics stack = pg_context;
        noted := set_config('lc_messages', language, true);
    end if;
    if split_part(stack, E'\n', 2) not like E'PL/pgSQL function synapsedb.hand\\_ddl(text,text) line %'
        or replace(split_part(stack, E'\n', 3), '"', '') not like E'PL/pgSQL function %capture\\_ddl() line %' then
        raise exception 'synapsedb.record_ddl() can only be called by the event trigger';
    end if;
    caller := substr(stack, length(split_part(stack, E'\n', 1)) + length(split_part(stack, E'\n', 2))
        + length(split_part(stack, E'\n', 3)) + 4);
    if strpos(caller, 'synapsedb.upkeep_ddl()') > 0 then
        return false;
    end if;
    if tag in ('CREATE EXTENSION', 'ALTER EXTENSION') then
        noted := set_config('synapsedb.in_extension', substr(current_setting('synapsedb.in_extension', true), 2), false);
    end if;
    if current_setting('synapsedb.in_extension', true) <> '' then
        return false;
    end if;

    if caller = '' then
        source := current_query();
    elsif caller like 'SQL statement "%' then
        source := substr(caller, 16, least(nullif(strpos(caller, E'"\nPL/'), 0), nullif(strpos(caller, E'"\nSQL '), 0),
            length(caller)) - 16);
    end if;
    is_batch := strpos(rtrim(source, E'; \n\t'), ';') > 0;
    if is_batch then
        ordinal := synapsedb.statement_ordinal(tag, source, caller);
    end if;
    is_plain := caller = '' and tag in ('CREATE TABLE', 'CREATE INDEX') and pg_my_temp_schema() = 0
        and octet_length(source) < 10000;
    if is_plain then
        is_plain := synapsedb.is_plain_ddl(tag, source);
    end if;
    return synapsedb.capture_statement(tag, role, path, caller, source, ordinal, is_batch, is_plain);
end
$record$;
drop function if exists synapsedb.tell_values(oid), synapsedb.filled_by(oid);

revoke all on function synapsedb.capture_statement(text, text, text, text, text, integer, boolean, boolean) from public;
