-- CREATE INDEX CONCURRENTLY and DROP INDEX CONCURRENTLY of other nodes. They cannot run in a transaction, so the apply worker
-- records them here, and the agent runs them in the background in the order of their IDs. Not replicated.
create table if not exists synapsedb.pending_ddl (
    id bigint generated always as identity primary key,
    queued_at timestamptz not null default clock_timestamp(),
    action text not null check (action in ('create', 'drop')),
    schema_name name not null,
    table_name name not null,
    index_name name not null,
    -- The statement without CONCURRENTLY, and how to run it.
    statement text not null,
    role name not null,
    search_path text not null,
    settings jsonb not null,
    -- The result of synapsedb.with_concurrent_index().
    details jsonb not null,
    -- The table and its ancestors.
    tables name[] not null,
    -- For the quarantine.
    origin integer not null,
    incarnation bigint not null,
    commit_lsn pg_lsn not null,
    commit_time timestamptz not null,
    message bytea not null
);
-- The other columns can contain the values of a session's custom parameters.
call synapsedb.ensure_view('synapsedb.pending_index',
    'select id, queued_at, action, schema_name, table_name, index_name, origin from synapsedb.pending_ddl');
grant select on synapsedb.pending_index to public;

-- If a captured statement was concurrent, replaces it with one that has qualified names, and adds what a background build needs
-- to know. Agents of earlier releases ignore the addition and run the statement in their transaction.
create or replace function synapsedb.with_concurrent_index(captured jsonb, object oid) returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp set standard_conforming_strings = on set datestyle = 'ISO, MDY'
set intervalstyle = postgres set extra_float_digits = 3 set lc_monetary = 'C' set quote_all_identifiers = off as $with$
declare
    -- White space or a comment that is not nested.
    space constant text := '(?:\s|--[^\n\r]*[\n\r]|/\*(?:[^*/]|\*(?!/)|/(?!\*))*\*/)';
    name text[];
    built record;
begin
    if left(captured ->> 'query', 10000) !~* replace('^_*(create_+(unique_+)?|drop_+)index_+concurrently(_|")', '_', space) then
        return captured;
    elsif captured ->> 'tag' = 'DROP INDEX' then
        name := parse_ident(current_setting('synapsedb.dropped_index'));
        return captured || jsonb_build_object('whole', true, 'query', format('DROP INDEX IF EXISTS %I.%I', name[1], name[2]),
            'concurrent', jsonb_build_object('action', 'drop', 'schema', name[1], 'index', name[2]));
    end if;
    select n.nspname, t.relname as table_name, c.relname, s.spcname, i.indisunique, i.indnullsnotdistinct,
        i.indexprs is null and i.indpred is null and c.relam = 403 as is_simple,
        i.indexprs is not null or i.indpred is not null as has_expressions,
        array(select a.attname from unnest(i.indkey::int2[]) with ordinality k (attnum, place)
            join pg_attribute a on (a.attrelid, a.attnum) = (t.oid, k.attnum)
            where k.place <= i.indnkeyatts order by k.place) as columns,
        array(select distinct format_type(literal, null)
            from synapsedb.tree_constant_types(concat(i.indexprs, i.indpred)) literal) as literal_types
        into strict built
        from pg_index i join pg_class c on c.oid = i.indexrelid join pg_class t on t.oid = i.indrelid
        join pg_namespace n on n.oid = c.relnamespace left join pg_tablespace s on s.oid = c.reltablespace
        where i.indexrelid = object;
    delete from synapsedb.invalid_index n where n.name = object::regclass::text;
    return captured || jsonb_build_object('whole', true, 'query', pg_get_indexdef(object),
        -- The functions of the index may need the user's path.
        'search_path', concat_ws(', ', 'pg_catalog', nullif(trim(captured ->> 'search_path'), '')),
        'settings', (captured -> 'settings') || jsonb_build_object('standard_conforming_strings', 'on', 'DateStyle', 'ISO, MDY',
            'IntervalStyle', 'postgres', 'lc_monetary', 'C', 'array_nulls', 'on', 'transform_null_equals', 'off',
            'default_tablespace', coalesce(built.spcname, '')),
        'concurrent', jsonb_build_object('action', 'create', 'schema', built.nspname, 'table', built.table_name,
            'index', built.relname, 'unique', built.indisunique, 'nulls_not_distinct', built.indnullsnotdistinct,
            'has_expressions', built.has_expressions,
            'columns', case when built.is_simple then built.columns end, 'literal_types', built.literal_types));
end
$with$;

-- Whether literals of these types can be parsed without running user code; if so, that stays true until the transaction ends.
--
-- A background build runs at the top level of a session that a superuser has opened. PostgreSQL evaluates the expressions of an
-- index as a security-restricted operation, but parses them before that, and the input function of an array or a composite type
-- runs the constraints of domains. Such a constraint could reset the session authorization.
create or replace function synapsedb.lock_literal_types(names jsonb) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $lock$
declare
    name text;
    type oid;
begin
    for name in select jsonb_array_elements_text(names) loop
        type := to_regtype(name);
        if type is null or type = 'unknown'::regtype then
            return false;
        end if;
        continue when type < 16384;
        perform from pg_type t join pg_type element on element.oid = coalesce(nullif(t.typelem, 0), t.oid)
            join pg_namespace n on n.oid = element.typnamespace
            where t.oid = type and t.typtype in ('b', 'e') and element.typtype in ('b', 'e')
                and format('%I.%I%s', n.nspname, element.typname, case when element.oid <> t.oid then '[]' end) = name
            for share;
        if not found then
            return false;
        end if;
    end loop;
    return true;
end
$lock$;

-- The pending statement that must complete before another statement can run, if any. `kind` begins with the command.
create or replace function synapsedb.pending_prerequisite(kind text, statement text) returns text
language plpgsql set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $prerequisite$
begin
    return (
        select format('%s INDEX CONCURRENTLY %I.%I', upper(p.action), p.schema_name, p.index_name) from synapsedb.pending_ddl p
        -- These commands affect a table or an index only if they name it.
        where left(kind, 200) !~* ('^\s*(comment|grant|select|analyze|refresh|create\s+(schema|type|domain|function|procedure)'
                '|(create|alter|drop)\s+(or\s+replace\s+|unique\s+|unlogged\s+|materialized\s+)?'
                '(table|index|view|sequence|trigger|policy))\M')
            or exists (select from unnest(p.tables || p.index_name) name
                where strpos(lower(pending_prerequisite.statement), lower(replace(name, '"', '""') collate "default")) > 0
                    and case when name ~ '^\w{1,62}$' then pending_prerequisite.statement ~* ('\m' || name || '\M') collate "default"
                        else true end)
        order by p.id desc limit 1);
end
$prerequisite$;

-- Fails if a local statement depends on a pending one. It cannot wait, because a build waits for its snapshot.
create or replace function synapsedb.refuse_before_pending(tag text, statement text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $refuse$
declare
    prerequisite constant text := synapsedb.pending_prerequisite(tag, statement);
begin
    if prerequisite is not null then
        raise exception 'could not run % because % from another node has not completed on this node', tag, prerequisite
            using errcode = 'serialization_failure', hint = 'Retry when the view synapsedb.pending_index is empty.';
    end if;
end
$refuse$;

-- Completes a captured statement for the other nodes.
create or replace function synapsedb.complete_ddl(captured jsonb, object oid) returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp as $complete$
begin
    captured := synapsedb.with_session_settings(captured, object);
    if captured ->> 'tag' in ('CREATE INDEX', 'DROP INDEX') then
        captured := synapsedb.with_concurrent_index(captured, object);
    end if;
    if exists (select from synapsedb.pending_ddl p
        where not captured ? 'concurrent' or p.index_name = captured #>> '{concurrent,index}')
    then
        perform synapsedb.refuse_before_pending(captured ->> 'tag', captured ->> 'query');
    end if;
    return captured;
end
$complete$;

-- Makes the apply worker roll back and wait. The background build would wait for the worker's open transaction.
create or replace function synapsedb.wait_for_pending(prerequisite text) returns void
language plpgsql strict set search_path = pg_catalog, pg_temp as $wait$
begin
    raise exception '%', prerequisite using errcode = 'SY003';
end
$wait$;

-- Whether a replicated statement is still to be run; raises an error if it has to wait.
create or replace function synapsedb.admit_ddl(statement text) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $admit$
declare
    -- tell_indexes() can report an index a second time.
    name constant text[] := regexp_match(left(statement, 500),
        '^CREATE (?:UNIQUE )?INDEX IF NOT EXISTS (\w+|(?:"[^"]*")+) ON (\w+|(?:"[^"]*")+)\.');
begin
    if name is not null and coalesce(
        (select p.action = 'create' from synapsedb.pending_ddl p
            where array[p.schema_name, p.index_name] = parse_ident(name[2] || '.' || name[1])::name[] order by p.id desc limit 1),
        to_regclass(name[2] || '.' || name[1]) is not null)
    then
        return false;
    end if;
    perform synapsedb.wait_for_pending(synapsedb.pending_prerequisite(statement, statement));
    return true;
end
$admit$;

-- Until a unique index is valid, or the expressions of another index are computed for new rows, this node would accept rows that
-- the other nodes refuse. A writer cannot wait here, because the build waits for the writer.
create or replace function synapsedb.refuse_unchecked_write() returns trigger
language plpgsql set search_path = pg_catalog, pg_temp as $refuse$
begin
    if not exists (select from pg_index i join pg_class c on c.oid = i.indexrelid
        where i.indrelid = tg_relid and c.relname = tg_argv[0]::name and case when i.indisunique then i.indisvalid else i.indisready end)
    then
        raise exception 'could not write to table "%" because index "%" is still being built on this node',
            tg_table_name, tg_argv[0]
            using errcode = 'serialization_failure', hint = 'Retry the transaction, or run it on the node that created the index.';
    end if;
    return new;
end
$refuse$;

-- Applies a concurrent statement of another node: immediately if that delays no session, otherwise by recording it.
create or replace function synapsedb.run_concurrent_ddl(as_role text, with_path text, statement text, settings json,
    details jsonb, origin integer, incarnation bigint, commit_lsn pg_lsn, commit_time timestamptz, message bytea) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $run$
#variable_conflict use_variable
declare
    small_table_bytes constant bigint := 1024 * 1024;
    creates constant boolean := details ->> 'action' = 'create';
    index constant regclass := to_regclass(format('%I.%I', details ->> 'schema', details ->> 'index'));
    relation regclass;
    earlier record;
    is_immediate boolean;
    entry bigint;
begin
    select p.action, p.table_name into earlier from synapsedb.pending_ddl p
        where (p.schema_name, p.index_name) = (details ->> 'schema', details ->> 'index') order by p.id desc limit 1;
    relation := case when creates or earlier.action is not null
        then to_regclass(format('%I.%I', details ->> 'schema', coalesce(details ->> 'table', earlier.table_name)))
        else (select i.indrelid from pg_index i where i.indexrelid = index) end;
    -- run_ddl() reports a missing table or a name that is taken. An invalid index of that name is replaced.
    is_immediate := relation is null or creates and (
        coalesce(earlier.action = 'create', index is not null and not exists (
            select from pg_index i where i.indexrelid = index and i.indrelid = relation and not i.indisvalid))
        or not synapsedb.lock_literal_types(details -> 'literal_types'));
    if not is_immediate and synapsedb.pending_prerequisite(statement, concat_ws(' ', statement, relation)) is null
        and (not creates or index is null and details ->> 'columns' is not null and pg_relation_size(relation) <= small_table_bytes)
    then
        begin
            execute format('lock table only %s in %s mode nowait', relation,
                case when creates then 'share' else 'access exclusive' end);
            is_immediate := true;
        exception when lock_not_available or wrong_object_type then
            null;
        end;
    end if;
    if is_immediate then
        perform synapsedb.run_ddl(as_role, with_path, statement, settings);
        return;
    end if;
    perform synapsedb.prepare_for_ddl(statement);
    insert into synapsedb.pending_ddl (action, schema_name, table_name, index_name, statement, role, search_path, settings, details,
        tables, origin, incarnation, commit_lsn, commit_time, message)
        select details ->> 'action', details ->> 'schema', c.relname, details ->> 'index', statement, as_role, with_path, settings,
            details, array(
                with recursive family (member) as (
                    select c.oid union select inhparent from pg_inherits join family on inhrelid = member)
                select a.relname from family join pg_class a on a.oid = member),
            origin, incarnation, commit_lsn, commit_time, message
        from pg_class c where c.oid = relation
        returning id into strict entry;
    if 'true' in (details ->> 'unique', details ->> 'has_expressions') and (select relkind from pg_class where oid = relation) = 'r' then
        -- A build on the same table holds a lock that conflicts with CREATE TRIGGER.
        perform synapsedb.wait_for_pending(format('%s INDEX CONCURRENTLY %I.%I', upper(p.action), p.schema_name, p.index_name))
            from synapsedb.pending_ddl p
            where p.id < entry and to_regclass(format('%I.%I', p.schema_name, p.table_name)) = relation;
        perform synapsedb.run_with_lock_retries(null, null, format(
            'create trigger %I %s insert or update on %s for each row execute function synapsedb.refuse_unchecked_write(%L)',
            'synapsedb_build_' || entry,
            -- See raise_barrier().
            case when exists (select from synapsedb.generated_inputs(relation)) then 'after' else 'before' end, relation, details ->> 'index'));
        -- Hides the trigger from pg_dump.
        perform synapsedb.update_trigger(oid, is_internal => true)
            from pg_trigger where tgrelid = relation and tgname = 'synapsedb_build_' || entry;
    end if;
end
$run$;

-- The pending statements, after any transaction that is recording one has ended.
create or replace function synapsedb.committed_pending_ddl() returns setof synapsedb.pending_ddl
language plpgsql set search_path = pg_catalog, pg_temp as $committed$
begin
    lock table synapsedb.pending_ddl in share mode;
    return query select * from synapsedb.pending_ddl;
end
$committed$;

-- Turns the session into one of the statement's role. Returns the statement that removes an invalid index left by an earlier
-- attempt, and the statement to run; either is null if it is unnecessary.
create or replace function synapsedb.begin_pending_ddl(entry bigint, out cleanup text, out command text)
language plpgsql set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $begin$
declare
    pending synapsedb.pending_ddl;
    removal text;
    is_valid boolean;
    has_role boolean;
begin
    select * into pending from synapsedb.pending_ddl p where p.id = entry;
    if not found then
        return;
    end if;
    removal := format('DROP INDEX CONCURRENTLY IF EXISTS %I.%I', pending.schema_name, pending.index_name);
    select i.indisvalid into is_valid from pg_index i
        where i.indexrelid = to_regclass(format('%I.%I', pending.schema_name, pending.index_name))
            and i.indrelid = to_regclass(format('%I.%I', pending.schema_name, pending.table_name));
    if pending.action = 'drop' then
        command := removal;
    elsif is_valid is not true then
        cleanup := case when not is_valid then removal end;
        command := regexp_replace(pending.statement, '^(CREATE (UNIQUE )?INDEX) ', '\1 CONCURRENTLY ');
    end if;
    has_role := exists (select from pg_authid where rolname = pending.role);
    if not has_role and pending.settings ->> 'synapsedb.ordinary_role' is distinct from 'false' then
        raise exception 'role "%" does not exist', pending.role using errcode = 'undefined_object';
    end if;
    perform synapsedb.adopt_settings(pending.role, pending.statement, pending.settings, false);
    perform set_config('synapsedb.pending_ddl', entry::text, false);
    -- These outlive the function's SET clause. One statement, since no name may be resolved in the user's path.
    perform set_config('search_path', pending.search_path, false),
        case when has_role then set_config('session_authorization', pending.role, false) end;
end
$begin$;

-- Runs in the first transaction of a background build, before the statement is parsed.
create or replace function synapsedb.check_pending_build(entry bigint) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $check$
declare
    pending synapsedb.pending_ddl;
    quoted text;
begin
    select * into strict pending from synapsedb.pending_ddl p where p.id = entry;
    quoted := format('%I.%I', pending.schema_name, pending.table_name);
    -- Before the lock on definitions, so that apply workers do not wait while the build waits for its table.
    if (select relkind from pg_class where oid = to_regclass(quoted)) = 'r' then
        execute format('lock table only %s in share update exclusive mode', quoted);
    end if;
    if not synapsedb.lock_literal_types(pending.details -> 'literal_types') then
        raise exception 'a type that index "%" uses has changed since the index was created', pending.index_name
            using errcode = 'object_not_in_prerequisite_state';
    end if;
end
$check$;

-- Removes a pending statement that has completed, or moves it to the quarantine if `reason` is not null.
create or replace function synapsedb.end_pending_ddl(entry bigint, reason text, code text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $end$
declare
    guard record;
begin
    for guard in select oid, tgrelid from pg_trigger where tgname = ('synapsedb_build_' || entry)::name and tgisinternal loop
        execute format('lock table only %s in share update exclusive mode', guard.tgrelid::regclass);
        perform synapsedb.delete_trigger(guard.oid);
        perform synapsedb.invalidate_relations(array[guard.tgrelid]);
    end loop;
    with ended as (delete from synapsedb.pending_ddl p where p.id = entry returning p.*)
    insert into synapsedb.quarantine (origin, incarnation, commit_lsn, commit_time, position, kind, statement, reason, sqlstate, message)
        select origin, incarnation, commit_lsn, commit_time, 0, 'ddl', statement, reason, code, message from ended
        where reason is not null;
end
$end$;

revoke all on function synapsedb.with_concurrent_index(jsonb, oid), synapsedb.lock_literal_types(jsonb),
    synapsedb.pending_prerequisite(text, text), synapsedb.complete_ddl(jsonb, oid), synapsedb.wait_for_pending(text),
    synapsedb.admit_ddl(text), synapsedb.refuse_unchecked_write(), synapsedb.refuse_before_pending(text, text),
    synapsedb.run_concurrent_ddl(text, text, text, json, jsonb, integer, bigint, pg_lsn, timestamptz, bytea),
    synapsedb.committed_pending_ddl(), synapsedb.begin_pending_ddl(bigint), synapsedb.check_pending_build(bigint),
    synapsedb.end_pending_ddl(bigint, text, text) from public;
