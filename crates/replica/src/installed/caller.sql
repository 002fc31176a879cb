-- Identifies the role that has called a SECURITY DEFINER function (docs/security.md).
--
-- The session's role is not the caller in autovacuum, in maintenance commands, in referential actions and in other SECURITY DEFINER
-- functions, and current_user is already the definer. Therefore a SECURITY INVOKER function NAME passes current_user to the SECURITY
-- DEFINER function NAME_as, which passes it to verified_caller(). Both use PL/pgSQL and a fixed search_path, and both calls must be
-- simple expressions: PERFORM or a query would add a line to the call stack.
--
-- After an error has interrupted an expression, PL/pgSQL runs it as a query for the rest of the transaction, and adds its text to
-- the stack. The first call must therefore have the form `synapsedb.NAME_as(current_user, variable, ...) as verified`. A quotation
-- mark after that alias is a syntax error, so the text cannot continue with a line that imitates a frame.

-- Returns the claimed role, or null for an owner's code in a session of the agent, which may use none of these functions.
create or replace function synapsedb.verified_caller(claimed name) returns name language plpgsql stable
set search_path = pg_catalog, pg_temp as $verify$
declare
    frame constant text := 'PL/pgSQL function ';
    call_text constant text := '^(?:SQL|PL/pgSQL) (?:expression|assignment) "(?:ignored := )?'
        'synapsedb[.][a-z_]+_as[(]current_user(?:, [a-z_]+)*[)] as verified"$';
    stack text;
    language text;
    definer text;
    invoker text;
begin
    get diagnostics stack = pg_context;
    if not starts_with(stack, frame) then
        language := current_setting('lc_messages');
        perform set_config('lc_messages', 'C', true);
        get diagnostics stack = pg_context;
        perform set_config('lc_messages', language, true);
    end if;
    -- The names are quoted if quote_all_identifiers was on when a function was compiled.
    definer := split_part(split_part(replace(split_part(stack, chr(10), 2), '"', ''), '_as(', 1), '.', 2);
    invoker := split_part(stack, chr(10), 3);
    if not starts_with(invoker, frame) and invoker ~ call_text then
        invoker := split_part(stack, chr(10), 4);
    end if;
    invoker := split_part(invoker, '(', 1);
    if invoker not in (format('%ssynapsedb.%s', frame, definer), format('%s"synapsedb"."%s"', frame, definer)) then
        raise exception 'permission denied for function %_as', definer using errcode = 'insufficient_privilege',
            hint = format('Call synapsedb.%s() instead.', definer);
    end if;
    return case when not synapsedb.in_owner_code() then claimed end;
end
$verify$;

create or replace function synapsedb.require_table_owner(caller name, relation regclass) returns void language plpgsql stable
set search_path = pg_catalog, pg_temp as $owner$
begin
    if pg_has_role(caller, (select relowner from pg_class where oid = relation), 'usage') is not true then
        raise exception 'must be owner of table %', relation using errcode = 'insufficient_privilege';
    end if;
end
$owner$;

revoke all on function synapsedb.verified_caller(name) from public;
