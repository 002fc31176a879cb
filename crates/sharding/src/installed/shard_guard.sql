-- Rejects every read of a partially stored table that no router has planned (docs/decisions/066-planned-reads.md). Each table has a
-- statistics object on guard(), which the planner evaluates for every reference to the table. A router precedes each statement with a
-- permit, which is the JSON of synapsedb_cross_shard::Permit in the setting synapsedb.permit.

create or replace function synapsedb.may_reindex() returns boolean language sql
    return pg_catalog.strpos(pg_catalog.lower(pg_catalog.left(pg_catalog.current_query(), 500) collate "C"), 'reindex') > 0;

-- The usual case of check_read(): a statement of the client that may read any table, and whose router knows the definitions.
create or replace function synapsedb.is_usual_read(permit jsonb, stack text, digests jsonb) returns boolean language sql
    return pg_catalog.strpos(stack, e'\n') = 0 and permit ? 'depth' and not permit ? 'tables' and pg_catalog.pg_my_temp_schema() = 0
        and digests @> (permit #> '{digests,0}') and not digests ?| (permit #>> '{digests,1}')::text[] and not synapsedb.may_reindex();

create or replace function synapsedb.current_permit() returns jsonb language sql stable parallel safe
    return nullif(pg_catalog.current_setting('synapsedb.permit', true), '')::jsonb;

-- It contains only qualified names, because setting search_path would cost more than the usual check.
create or replace function synapsedb.guard(target oid) returns boolean language plpgsql immutable parallel safe as $guard$
declare
    permit constant pg_catalog.jsonb := synapsedb.current_permit();
    stack pg_catalog.text;
begin
    get diagnostics stack = pg_context;
    if synapsedb.is_usual_read(permit, stack, synapsedb.definition_digests()) then
        return true;
    end if;
    return synapsedb.check_read(target, permit, stack);
end
$guard$;

create or replace function synapsedb.check_read(target oid, permit jsonb, stack text) returns boolean language plpgsql stable
parallel safe set search_path = pg_catalog, pg_temp as $check$
begin
    if synapsedb.may_reindex() or strpos(lower(left(stack, 500) collate "C"), 'reindex') > 0 then
        perform synapsedb.check_reindex(target);
    end if;
    if permit is null and current_setting('synapsedb.endpoint', true) is distinct from 'on' then
        return true;
    end if;
    if strpos(stack, chr(10)) > 0 and permit ->> 'depth' is distinct from 'any' then
        if synapsedb.is_internal_read(target, stack) or synapsedb.has_only_utilities(stack) or synapsedb.is_in_maintenance(target) then
            return true;
        end if;
    elsif permit is null then
        raise exception 'the placement of table % has changed', target::regclass
            using errcode = 'serialization_failure', detail = 'The statement was not executed.', hint = 'Retry the transaction.';
    elsif synapsedb.require_definitions(permit -> 'digests') and permit ? 'depth'
        and coalesce(permit -> 'tables' ? target::regclass::text, true)
    then
        return true;
    end if;
    return synapsedb.reject_unplanned(target);
end
$check$;

-- WHEN OTHERS does not catch this error. Routers report it as 0A000.
create or replace function synapsedb.reject_unplanned(target regclass) returns boolean language plpgsql stable parallel safe
set search_path = pg_catalog, pg_temp as $reject$
begin
    raise assert_failure using message = format('cannot use partially stored table %s indirectly', target),
        detail = 'A routine, policy, rule, view or statement of PREPARE would see only the rows of one node.',
        hint = 'Name the table in the statement. If a routine uses only the rows of one key, call synapsedb.set_shard_local().';
end
$reject$;

-- Whether a nested query is a branch, enforces a foreign key, or comes from a function of this schema. `stack` is the guard's context,
-- whose second line has the start of the query. The patterns that accept a query do not depend on lc_messages.
create or replace function synapsedb.is_internal_read(target regclass, stack text) returns boolean language plpgsql stable parallel safe
set search_path = pg_catalog, pg_temp as $internal$
declare
    branch constant text := 'with synapsedb_1 as not materialized (';
    statement constant text := split_part(stack, chr(10), 2);
begin
    if strpos(stack, branch) > 0 then
        return strpos(statement, branch) > 0 and strpos(statement, format(' from %s t where ', target)) > 0;
    elsif strpos(statement, 'SELECT fk."') > 0 then
        return synapsedb.is_key_validation(target, stack);
    end if;
    return statement ~ '(SELECT 1 FROM|AS r FROM|DELETE FROM|UPDATE) ONLY ".*"[.]".* OPERATOR[(]' and strpos(statement, '$1') > 0
        or statement !~ '^SQL function' and (substring(substr(stack, strpos(stack, chr(10))) from '(?n)^.{0,20}PL/pgSQL.*')
            ~ '(?<![A-Za-z0-9_$-])(pg_)?synapsedb"?[.]"?[a-z0-9_]+"?[(]') is true;
end
$internal$;

-- Whether PostgreSQL reports that this backend analyzes the table, or is about to fill a new index of it. Both evaluate the guard
-- without a query. The functions of an index run in a later phase, or for the first time before the index exists.
create or replace function synapsedb.is_in_maintenance(target oid) returns boolean language plpgsql stable security definer parallel safe
set search_path = pg_catalog, pg_temp as $maintenance$
begin
    perform pg_stat_clear_snapshot();
    return exists (select from pg_stat_progress_analyze where (pid, relid) = (pg_backend_pid(), target))
        or exists (select from pg_stat_progress_create_index where (pid, relid, phase) = (pg_backend_pid(), target, 'initializing'))
            and exists (select from pg_lock_status() where (pid, mode) = (pg_backend_pid(), 'AccessExclusiveLock')
                and case when pg_index_has_property(relation, 'index_scan') is not null then pg_relation_size(relation) = 0 end);
end
$maintenance$;

-- Whether the innermost query string of the guard's context only alters, indexes and analyzes tables. PostgreSQL reports no progress
-- when ALTER TABLE rebuilds an index. The functions that these commands call add their own lines.
create or replace function synapsedb.has_only_utilities(stack text) returns boolean language plpgsql immutable parallel safe
set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $utilities$
declare
    code text := split_part(substring(stack from '^[^\n]*\nSQL statement "(.*)'), e'"\nPL/pgSQL function ', 1);
begin
    -- With escapes, dollar quotes or nested comments, every semicolon counts as a separator.
    if code !~ '[\\$]|/\*([^*]|\*+[^*/])*\**/\*' then
        code := regexp_replace(code, '"[^"]*"|''[^'']*''|--[^\n\r]*|/\*([^*]|\*+[^*/])*\*+/', ' ', 'g');
    end if;
    return (select every(part ~* '^\s*((alter\s+table|create\s+(unique\s+)?index|analy[sz]e|cluster|reindex)\M|$)') is true
        from string_to_table(code, ';') part);
end
$utilities$;

-- Text that contains the statement which has fired a row trigger; null if that is unknown. `callers` are the lines of the call
-- stack that follow the trigger, in English.
create or replace function synapsedb.nested_statement(callers text) returns text language plpgsql stable
set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $statement$
declare
    first constant text := split_part(callers, chr(10), 1);
    code text;
begin
    if starts_with(first, 'SQL statement "') then
        code := callers;
    elsif starts_with(first, 'SQL function "') then
        select string_agg(synapsedb.routine_source(oid, prosrc), ' ') into code from pg_proc
        where proname = substring(first from '"(.*)" statement \d+$')::name and prolang = 14;
    elsif starts_with(first, 'PL/pgSQL function ') then
        -- The stack omits the statements of loops and cursors.
        select string_agg(statement, ' ') into code from pg_cursors;
    end if;
    if code ~* '\mexecute\M' then
        select concat_ws(' ', code, string_agg(statement, ' ')) into code from pg_prepared_statements
        where strpos(lower(code), lower(name)) > 0;
    end if;
    return code;
end
$statement$;

-- Rejects a routine's insert into a shard that this node lacks, unless it is known to have no ON CONFLICT, which would miss the
-- shard's rows. PostgreSQL does not report the clause to a trigger, so the statement and all rules that can replace it must lack
-- its key words.
drop function if exists synapsedb.check_nested_insert(regclass, text);
create or replace function synapsedb.check_nested_insert(target regclass) returns void language plpgsql stable
set search_path = pg_catalog, pg_temp set standard_conforming_strings = on set lc_messages = 'C' as $insert$
declare
    clause constant text := '\mon\M.*\mconflict\M.*\mdo\M';
    callers text;
    code text;
begin
    get diagnostics callers = pg_context;
    callers := substr(callers, strpos(callers, 'pg_synapsedb'));
    callers := substr(callers, strpos(callers, chr(10)) + 1);
    -- A portal has the client's own statement, which its router has analyzed.
    if synapsedb.current_permit() is null or callers ~ '^(unnamed )?portal ' then
        return;
    end if;
    code := synapsedb.nested_statement(callers);
    if code ~* '\m(insert|copy)\M' and code !~* clause and not exists (
        select from pg_rewrite w where w.oid >= 16384 and case when ev_type <> '1' then pg_get_ruledef(w.oid) ~* clause end
            and exists (select from pg_depend d join pg_class c on (c.tableoid, c.oid) = (refclassid, refobjid)
                where (classid, objid) = (w.tableoid, w.oid) and (c.oid = target or c.relkind = 'v' or c.relhasrules and c.oid <> ev_class)))
    then
        return;
    end if;
    perform synapsedb.reject_unplanned(target);
end
$insert$;

-- Creates the missing guards, and drops the obsolete ones and the copies that CREATE TABLE (LIKE) has made.
create or replace function synapsedb.refresh_guards() returns void language plpgsql set search_path = pg_catalog, pg_temp as $refresh$
declare
    target regclass;
begin
    perform synapsedb.run_locally(format('drop statistics %s.%I', stxnamespace::regnamespace, stxname))
    from pg_depend d join pg_statistic_ext s on (s.tableoid, s.oid) = (d.classid, d.objid)
    where (d.refclassid, d.refobjid) = ('pg_proc'::regclass, 'synapsedb.guard'::regproc)
        and stxrelid not in (select relation from synapsedb.placement);
    for target in
        select relation from synapsedb.placement join pg_class c on c.oid = relation where nodes <> '{}' and relkind = 'r'
            and not exists (select from pg_statistic_ext where (stxrelid, stxnamespace) = (relation, 'pg_synapsedb'::regnamespace))
    loop
        perform synapsedb.run_locally(format('create statistics pg_synapsedb.guard_%s on (synapsedb.guard(%1$L)) from %s; '
            'alter statistics pg_synapsedb.guard_%1$s set statistics 0', target::oid, target));
    end loop;
end
$refresh$;

-- PostgreSQL does not document that the planner evaluates the expression, so every start tests it: the guard cannot parse this permit.
create or replace function synapsedb.test_guard() returns void language plpgsql set search_path = pg_catalog, pg_temp as $test$
declare
    target regclass;
begin
    for target in select stxrelid from pg_statistic_ext where stxnamespace = 'pg_synapsedb'::regnamespace limit 1 loop
        perform set_config('synapsedb.permit', 'invalid', true), set_config('lock_timeout', '10ms', true);
        perform from synapsedb.call_as(synapsedb.role_for(array[target], true), synapsedb.table_search_path(target),
            format('select from %s limit 0', target), null) as r (n bigint);
        raise exception 'this version of PostgreSQL does not evaluate the guard of partially stored table %', target
            using errcode = 'feature_not_supported', hint = 'Use a version of PostgreSQL that this release supports.';
    end loop;
exception when invalid_text_representation or lock_not_available or syntax_error_or_access_rule_violation then
end
$test$;

revoke all on function synapsedb.refresh_guards(), synapsedb.test_guard() from public;
