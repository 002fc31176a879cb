-- Runs statements with the privileges of an ordinary role inside the agent's sessions (docs/security.md).
--
-- A statement runs inside a SECURITY DEFINER function of that role, its "owner function", where PostgreSQL refuses SET ROLE
-- and SET SESSION AUTHORIZATION. Everything that the role's code can leave behind in the session is removed before the agent
-- continues: settings and prepared statements after each statement; deferred triggers, cursors and temporary objects before
-- the commit and before the code of another role runs.

-- Rows are inserted to read the transaction's command counter, and deleted immediately.
create unlogged table if not exists synapsedb.command_counter ();

-- The body of an owner function. The role can alter the function's attributes but not its body, so the body itself refuses to
-- run as anybody else, and does not depend on search_path.
create or replace function synapsedb.owner_function_body(role oid) returns text
language sql immutable set search_path = pg_catalog, pg_temp as $body$
    select replace($source$
declare
    processed pg_catalog.int8;
begin
    if current_user operator(pg_catalog.<>) pg_catalog.pg_get_userbyid(ROLE_OID) then
        raise exception 'the owner function of the role was altered' using errcode = 'insufficient_privilege';
    end if;
    path := pg_catalog.set_config('search_path', path, true);
    if returns_rows then
        return query execute statement;
    else
        execute statement;
        get diagnostics processed = row_count;
        return query select processed;
    end if;
end
$source$, 'ROLE_OID', role::text)
$body$;

-- The name of an unaltered owner function of the role, which is created if necessary. Concurrent transactions create
-- functions of different names instead of waiting for each other.
create or replace function synapsedb.owner_function(role oid) returns name
language plpgsql set search_path = pg_catalog, pg_temp as $function$
declare
    prefix constant text := 'run_as_' || role || '_';
    function name;
begin
    select p.proname into function from pg_proc p
        where p.proname > prefix::name and p.proname < (prefix || 'a')::name and p.pronamespace = 'pg_synapsedb'::regnamespace
            and p.proowner = role and p.prosecdef and p.provolatile = 'v' and p.proconfig is null
            and p.proacl = array[makeaclitem(role, role, 'EXECUTE', false)]
        limit 1;
    if function is null then
        function := synapsedb.create_owner_function(role, prefix || synapsedb.entry_number());
    end if;
    return function;
end
$function$;

create or replace function synapsedb.create_owner_function(role oid, function text) returns name
language plpgsql set search_path = pg_catalog, pg_temp set session_replication_role = replica as $create$
declare
    signature constant text := format('pg_synapsedb.%I(text, text, boolean)', function);
begin
    execute format('create function pg_synapsedb.%I(statement text, path text, returns_rows boolean) returns setof record
        language plpgsql security definer as %L', function, synapsedb.owner_function_body(role));
    execute format('revoke all on function %s from public', signature);
    execute format('alter function %s owner to %s', signature, role::regrole);
    perform synapsedb.detach_from_owner(signature::regprocedure);
    return function;
end
$create$;

-- The role for tables with FORCE ROW LEVEL SECURITY, whose policies would hide rows from their owner. It cannot log in,
-- inherits the owner's privileges and bypasses the policies. It exists on this node only.
create or replace function synapsedb.bypass_role(owner oid) returns oid
language plpgsql set search_path = pg_catalog, pg_temp
set standard_conforming_strings = on as $bypass$
declare
    role name;
begin
    select r.rolname into role from pg_auth_members m join pg_authid r on r.oid = m.member
        where m.roleid = owner and r.rolname ~ ('^synapsedb_rls_' || owner || '_\d+$')
            and r.rolbypassrls and r.rolinherit and not r.rolcanlogin and not r.rolsuper
        order by r.oid limit 1;
    if role is null then
        role := 'synapsedb_rls_' || owner || '_' || synapsedb.entry_number();
        execute format('create role %I nologin inherit bypassrls in role %s', role, owner::regrole);
    end if;
    return role::text::regrole;
end
$bypass$;

-- The role as which a statement on the tables runs; null if they have no user code. `always` skips that check.
create or replace function synapsedb.role_for(relations regclass[], always boolean) returns oid
language plpgsql set search_path = pg_catalog, pg_temp as $role$
declare
    relation regclass;
    described record;
    owner oid;
    has_code boolean := false;
    forced oid[] := '{}';
begin
    foreach relation in array relations loop
        if not always then
            -- Blocks new triggers, indexes and constraints until the statement has run.
            execute format('lock table only %s in row exclusive mode', relation);
        end if;
        select c.relowner, c.relrowsecurity and c.relforcerowsecurity and not r.rolbypassrls as is_forced, r.rolsuper
            into described from pg_class c join pg_authid r on r.oid = c.relowner where c.oid = relation;
        if not found then
            raise exception 'relation % does not exist', relation using errcode = 'undefined_table';
        end if;
        if described.is_forced then
            forced := forced || described.relowner;
        end if;
        continue when case when always then false else synapsedb.plain_signature(relation) is not null end;
        has_code := true;
        continue when described.rolsuper;
        if owner <> described.relowner then
            raise exception 'cannot run one statement on tables % because they have user code of different owners', relations
                using errcode = 'feature_not_supported';
        end if;
        owner := described.relowner;
    end loop;
    if owner = any (forced) then
        return synapsedb.bypass_role(owner);
    end if;
    return case when has_code then coalesce(owner, quote_ident(current_user)::regrole) end;
end
$role$;

-- Calls the role's owner function. `columns` is the column definition list of the result; if it is null, the result is the
-- number of processed rows. SECURITY DEFINER forbids a change of role even if the owner function has just been altered.
-- The schemas that follow pg_fallback in `path` are searched only if a name is not found without them.
create or replace function synapsedb.call_as(role oid, path text, statement text, columns text) returns setof record
language plpgsql security definer set search_path = pg_catalog, pg_temp as $call$
begin
    if strpos(path, ', pg_fallback') > 0 then
        begin
            return query execute format('select * from synapsedb.call_as($1, $2, $3, $4) as r (%s)', coalesce(columns, 'n bigint'))
                using role, split_part(path, ', pg_fallback', 1), statement, columns;
            set local search_path = pg_catalog, pg_temp;
            return;
        exception when undefined_function or undefined_table or undefined_object then
            null;
        end;
    end if;
    return query execute format('select * from pg_synapsedb.%I($1, $2, $3) as r (%s)', synapsedb.owner_function(role),
        coalesce(columns, 'n bigint')) using statement, coalesce(path, 'pg_catalog, pg_temp'), columns is not null;
    -- A plain SET by the role's code outlives this function's SET clause.
    set local search_path = pg_catalog, pg_temp;
end
$call$;

-- The number of statements that the agent has prepared. SQL can deallocate such a statement, but cannot create one.
create or replace function synapsedb.protocol_statements() returns bigint
language plpgsql set search_path = pg_catalog, pg_temp as $statements$
begin
    return (select count(*) from pg_prepared_statements where not from_sql);
end
$statements$;

-- The session state that leave_owner_code() verifies or restores.
create or replace function synapsedb.session_state() returns text[]
language plpgsql set search_path = pg_catalog, pg_temp as $state$
begin
    return array[synapsedb.protocol_statements()::text, current_setting('session_replication_role'),
        current_setting('statement_timeout'), current_setting('lock_timeout'), current_setting('synchronous_commit'),
        current_setting('synapsedb.roles', true), current_setting('synapsedb.globals', true)];
end
$state$;

-- Runs immediately after a role's code. Records the role, whose deferred triggers may now be pending.
create or replace function synapsedb.leave_owner_code(role oid, path text, state text[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $leave$
declare
    ignored text;
begin
    reset all;
    if synapsedb.protocol_statements() <> state[1]::bigint then
        raise exception 'code of role % has deallocated a prepared statement of the agent', role::regrole
            using errcode = 'insufficient_privilege';
    end if;
    if current_setting('session_replication_role') <> state[2] then
        raise exception 'session_replication_role was not set in the startup packet';
    end if;
    ignored := concat(set_config('statement_timeout', state[3], true), set_config('lock_timeout', state[4], true),
        set_config('synchronous_commit', state[5], true),
        set_config('synapsedb.roles', coalesce(state[6], ''), false), set_config('synapsedb.globals', coalesce(state[7], ''), false),
        set_config('synapsedb.pending_role', coalesce(role::text, ''), true),
        set_config('synapsedb.pending_path', coalesce(path, ''), true));
end
$leave$;

-- Fires the pending deferred triggers as the role that queued them, and removes whatever else would run at the commit or
-- affect later statements. Does nothing if no role's code has run since the last call.
create or replace function synapsedb.finish_owner_code() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $finish$
declare
    role constant oid := nullif(current_setting('synapsedb.pending_role', true), '');
    path constant text := nullif(current_setting('synapsedb.pending_path', true), '');
    rounds_max constant integer := 20;
    state text[];
    command bigint;
    previous bigint;
    place tid;
    places tid[] := '{}';
    statement text;
begin
    if role is null then
        return;
    end if;
    -- Only a transaction that has written can have queued triggers. A snapshot may predate the trigger.
    if pg_current_xact_id_if_assigned() is not null and (current_setting('transaction_isolation') <> 'read committed'
        or current_setting('session_replication_role') <> 'replica'
        or exists (select from pg_trigger where tgdeferrable and tgenabled in ('R', 'A')))
    then
        state := synapsedb.session_state();
        perform synapsedb.owner_function(role);
        -- A trigger can queue and defer further triggers. A round that has written nothing has queued nothing.
        for round in 0..rounds_max loop
            insert into synapsedb.command_counter default values returning cmin::text::bigint, ctid into command, place;
            places := places || place;
            exit when command = previous + 1;
            if round = rounds_max then
                raise exception 'deferred triggers of role % keep deferring further triggers', role::regrole
                    using errcode = 'program_limit_exceeded';
            end if;
            previous := command;
            perform from synapsedb.call_as(role, path, 'set constraints all immediate', null) as r (n bigint);
            perform synapsedb.leave_owner_code(role, path, state);
        end loop;
        delete from synapsedb.command_counter where ctid = any (places);
        set constraints all deferred;
    end if;
    for statement in
        select format('close %I', name) from pg_cursors where is_holdable
        union all
        select format('deallocate %I', name) from pg_prepared_statements where from_sql
    loop
        execute statement;
    end loop;
    if pg_my_temp_schema() <> 0 then
        discard temp;
    end if;
    perform synapsedb.restore_checks();
    unlisten *;
    perform pg_advisory_unlock_all(), set_config('synapsedb.pending_role', '', true);
end
$finish$;

-- Runs a statement as a role. The caller must call finish_owner_code() before it commits.
create or replace function synapsedb.as_role(role oid, path text, statement text, columns text) returns setof record
language plpgsql set search_path = pg_catalog, pg_temp as $role$
declare
    state text[];
begin
    if current_setting('synapsedb.pending_role', true) not in ('', role::text) then
        perform synapsedb.finish_owner_code();
    end if;
    state := synapsedb.session_state();
    if columns is null then
        return query select n from synapsedb.call_as(role, path, statement, null) as r (n bigint);
    else
        return query execute format('select * from synapsedb.call_as($1, $2, $3, $4) as r (%s)', columns)
            using role, path, statement, columns;
    end if;
    perform synapsedb.leave_owner_code(role, path, state);
end
$role$;

-- The schemas of the user-defined functions and operators in the expressions of some tables. Such a function often calls others
-- of its schema by unqualified names.
create or replace function synapsedb.function_schemas(tables oid[]) returns name[]
language plpgsql stable set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
set plan_cache_mode = force_generic_plan as $schemas$
begin
    return array(
        select distinct (select nspname from pg_namespace where oid = schema)
        from unnest(tables) relation, lateral (
            select 'pg_class'::regclass::oid, unnest(relation || array(select relid::oid from pg_partition_ancestors(relation))
                || array(select indexrelid from pg_index where indrelid = relation))
            union all
            select tableoid, oid from pg_constraint where conrelid = relation
            union all
            select tableoid, oid from pg_constraint
            where contypid = any (array(select atttypid from pg_attribute where attrelid = relation and atttypid >= 16384))
            union all
            select tableoid, oid from pg_attrdef where adrelid = relation
        ) part (catalog, object), unnest(array(
            select case refclassid
                when 'pg_proc'::regclass then (select pronamespace from pg_proc where oid = refobjid limit 1)
                when 'pg_operator'::regclass then (select oprnamespace from pg_operator where oid = refobjid) end
            from pg_depend where (classid, objid) = (catalog, object))) schema
        where schema is not null order by 1);
end
$schemas$;

-- The search_path for statements that have no writer's settings, or null if the tables' expressions need none. Even planning a
-- query resolves the names in an SQL function that an index calls.
create or replace function synapsedb.default_search_path(relations regclass[]) returns text
language plpgsql stable set search_path = pg_catalog, pg_temp as $path$
declare
    relation oid;
    described record;
    tables oid[] := '{}';
    nearby name[];
begin
    -- Small queries, because this runs for every applied statement on a table with user code.
    foreach relation in array relations loop
        select relkind = 'm' or relpersistence = 'u' as is_untracked, relhastriggers into described from pg_class where oid = relation;
        if described.is_untracked then
            tables := tables || relation;
        elsif described.relhastriggers then
            tables := tables || array(select tgrelid from pg_trigger where (tgrelid, tgname) = (relation, 'synapsedb_settings'));
        end if;
    end loop;
    if tables = '{}' then
        return null;
    end if;
    nearby := array(select distinct nspname from pg_class c join pg_namespace n on n.oid = relnamespace where c.oid = any (tables))
        || 'public'::name;
    return concat_ws(', ', 'pg_catalog', synapsedb.trusted_schemas(
        (select relowner from pg_class c join pg_roles r on r.oid = relowner where c.oid = any (tables) order by rolsuper limit 1),
        to_jsonb(nearby || array(select nspname from pg_namespace where oid in (select extnamespace from pg_extension) order by 1)
            || synapsedb.function_schemas(tables))),
        'pg_temp, pg_fallback', (select string_agg(quote_ident(name), ', ') from unnest(nearby) name));
end
$path$;

-- Runs a statement on the tables with these quoted, qualified names: as their owner if they may have user code, otherwise as
-- the caller. See call_as() for `columns`. With `deferred`, the caller must call finish_owner_code() before it commits.
create or replace function synapsedb.as_owner(names text[], statement text, columns text, always boolean,
    deferred boolean, path text) returns setof record
language plpgsql set search_path = pg_catalog, pg_temp as $owner$
declare
    relations regclass[] := '{}';
    quoted text;
    role oid;
    processed bigint;
    privileges aclitem[];
begin
    foreach quoted in array names loop
        relations := relations || synapsedb.lock_by_name(quoted);
    end loop;
    -- The transaction's snapshot would hide user code that was added after it was taken.
    role := synapsedb.role_for(relations, always or current_setting('transaction_isolation') <> 'read committed');
    if role is null and columns is null then
        execute statement;
        get diagnostics processed = row_count;
        return query select processed;
    elsif role is null then
        return query execute statement;
    else
        -- An owner may have revoked privileges from itself, as is common for append-only tables. Since it could grant them
        -- again, it gets them for this statement. No other transaction sees that.
        if not current_setting('transaction_read_only')::boolean and not (
            has_table_privilege(role, relations[1], 'select') and has_table_privilege(role, relations[1], 'insert')
            and has_table_privilege(role, relations[1], 'update') and has_table_privilege(role, relations[1], 'delete'))
        then
            select relacl into privileges from pg_class where oid = relations[1] and pg_has_role(role, relowner, 'usage')
                for no key update;
            perform synapsedb.override_relation(oid, privileges => relacl || acldefault('r', relowner))
                from pg_class where oid = relations[1] and privileges is not null;
        end if;
        path := coalesce(path, synapsedb.default_search_path(relations));
        -- The first form keeps its plan.
        if columns is null then
            return query select n from synapsedb.as_role(role, path, statement, null) as r (n bigint);
        else
            return query execute format('select * from synapsedb.as_role($1, $2, $3, $4) as r (%s)', columns)
                using role, path, statement, columns;
        end if;
        if privileges is not null then
            perform synapsedb.override_relation(relations[1], privileges => privileges);
        end if;
    end if;
    if not deferred then
        perform synapsedb.finish_owner_code();
    end if;
end
$owner$;

-- Creates the owner functions for all tables, for the benefit of read-only transactions.
create or replace function synapsedb.prepare_owner_functions() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $prepare$
begin
    perform synapsedb.owner_function(synapsedb.role_for(array[relation], true)) from (
        select min(c.oid)::regclass as relation from pg_class c
        where c.relkind in ('r', 'p', 'm') and c.relpersistence = 'p'
        group by c.relowner, c.relrowsecurity and c.relforcerowsecurity) examples;
end
$prepare$;

-- Whether the caller runs inside an owner function, where session_user is the agent and says nothing about the caller.
create or replace function synapsedb.in_owner_code() returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $inside$
declare
    stack text;
begin
    get diagnostics stack = pg_context;
    return strpos(stack, 'synapsedb.call_as(') > 0;
end
$inside$;

-- An object of texts as an object of the table's types. Converting a value can run user code.
create or replace function synapsedb.typed_as_owner(schema_name text, table_name text, content text) returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp as $typed$
declare
    result jsonb := content;
    quoted constant text := format('%I.%I', schema_name, table_name);
begin
    if content is null or to_regclass(quoted) is null then
        return result;
    elsif synapsedb.plain_signature(synapsedb.lock_by_name(quoted)) is not null then
        return synapsedb.typed(schema_name, table_name, content);
    end if;
    begin
        select r.typed into result from synapsedb.as_owner(array[quoted],
            format('select synapsedb.typed(%L, %L, %L)', schema_name, table_name, content), 'typed jsonb', true, true, null)
            as r (typed jsonb);
        -- Rolls back all side effects. The variable keeps its value.
        raise exception using errcode = 'SY002';
    exception when sqlstate 'SY002' then
        null;
    end;
    return result;
end
$typed$;

revoke all on function synapsedb.owner_function_body(oid), synapsedb.owner_function(oid),
    synapsedb.create_owner_function(oid, text), synapsedb.bypass_role(oid), synapsedb.role_for(regclass[], boolean),
    synapsedb.call_as(oid, text, text, text), synapsedb.protocol_statements(), synapsedb.session_state(),
    synapsedb.leave_owner_code(oid, text, text[]), synapsedb.finish_owner_code(), synapsedb.as_role(oid, text, text, text),
    synapsedb.as_owner(text[], text, text, boolean, boolean, text), synapsedb.prepare_owner_functions(),
    synapsedb.in_owner_code(), synapsedb.typed_as_owner(text, text, text)
    from public;

-- Removes the owner functions and bypass roles of dropped roles, and the functions of earlier releases.
create or replace function synapsedb.drop_obsolete_owner_objects() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $cleanup$
declare
    function regprocedure;
    role regrole;
begin
    for role in
        select r.oid from pg_authid r
        where r.rolname ~ '^synapsedb_rls_\d+_\d+$' and not exists (select from pg_auth_members where member = r.oid)
    loop
        begin
            execute format('drop role %s', role);
        exception when dependent_objects_still_exist then
            null;
        end;
    end loop;
    for function in
        select p.oid from pg_proc p
        where p.pronamespace in ('synapsedb'::regnamespace, 'pg_synapsedb'::regnamespace) and p.proname ~ '^run_for_'
            or p.pronamespace = 'synapsedb'::regnamespace and p.proname ~ '^apply_\d+_\d+$'
            or p.pronamespace = 'pg_synapsedb'::regnamespace and p.proname ~ '^run_as_'
                and (not exists (select from pg_authid where oid = p.proowner)
                    or p.prosrc <> synapsedb.owner_function_body(p.proowner))
    loop
        perform synapsedb.make_droppable('pg_proc', function);
        execute format('drop routine %s', function);
    end loop;
end
$cleanup$;
revoke all on function synapsedb.drop_obsolete_owner_objects() from public;
-- Before hide.sql makes the functions of earlier releases members of the extension.
select synapsedb.drop_obsolete_owner_objects();
