-- Keeps the result of the check for user code valid until the agent's statement has run.
--
-- The table's own lock excludes most DDL. CREATE STATISTICS, CREATE INDEX CONCURRENTLY and ALTER SCHEMA take no
-- conflicting lock, although they can add an expression to a table or give its name to another one. The same holds for the
-- casts, checks and names of a column's type. Such DDL therefore locks this empty table exclusively, and each of the agent's
-- transactions on users' tables locks it in ROW SHARE mode first.
create unlogged table if not exists synapsedb.definition_lock ();

create or replace function synapsedb.take_definition_lock(attempt_ms_max integer) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $take$
declare
    own_timeout constant text := current_setting('lock_timeout');
    -- PostgreSQL does not enforce statement_timeout during a commit.
    deadline constant timestamptz := clock_timestamp()
        + least(nullif(own_timeout, '0')::interval, nullif(current_setting('statement_timeout'), '0')::interval);
    attempt_ms integer := 100;
begin
    -- An apply worker holds the lock in ROW SHARE mode already, and relies on the detection of deadlocks.
    if pg_replication_origin_session_is_setup() then
        lock table synapsedb.definition_lock in exclusive mode;
        return;
    end if;
    -- Apply workers queue behind a waiting request, so it pauses between attempts.
    loop
        begin
            perform set_config('lock_timeout', attempt_ms::text, true);
            lock table synapsedb.definition_lock in exclusive mode;
            perform set_config('lock_timeout', own_timeout, true);
            return;
        exception when lock_not_available then
            if clock_timestamp() >= deadline then
                raise;
            end if;
        end;
        perform pg_sleep(attempt_ms / 500.0);
        attempt_ms := least(2 * attempt_ms, attempt_ms_max);
    end loop;
end
$take$;

create or replace function synapsedb.lock_definitions() returns event_trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp
set standard_conforming_strings = on as $lock$
declare
    -- Only a superuser can set session_replication_role.
    background_build constant text := case when current_setting('session_replication_role') = 'replica'
        then nullif(current_setting('synapsedb.pending_ddl', true), '') end;
begin
    if background_build is not null then
        perform synapsedb.check_pending_build(background_build::bigint);
    end if;
    if tg_tag = 'CREATE STATISTICS' then
        perform synapsedb.lock_definitions_at_commit();
        return;
    end if;
    -- An index on a plain list of columns has no expression.
    if tg_tag = 'CREATE INDEX'
        and (current_query() !~* 'concurrently' or current_query() ~ '^[\w\s."]*\([\w\s,"]*\)[\s;]*$')
    then
        return;
    end if;
    -- A client's longest attempt exceeds deadlock_timeout.
    perform synapsedb.take_definition_lock(case when background_build is null then 1600 else 400 end);
end
$lock$;

-- Precedes the commit of a transaction that has changed a type or created a statistics object.
create or replace function synapsedb.lock_for_changed_types() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $types$
begin
    perform synapsedb.take_definition_lock(1600);
    -- A cached plan would run a domain's new check without repeating its guard.
    if exists (select from pg_constraint where contypid > 0 and case when age(xmin) <= 0 then synapsedb.is_own_xid(xmin) end) then
        perform synapsedb.invalidate_plans('pg_synapsedb');
    end if;
end
$types$;

-- Rows are deleted immediately, and only queue the trigger. Locking earlier would stop the apply workers for the rest of the
-- transaction, which may wait for them to drain a table.
create unlogged table if not exists synapsedb.pending_type_lock ();

create or replace function synapsedb.lock_types_at_commit() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $commit$
begin
    perform synapsedb.lock_for_changed_types();
    return null;
end
$commit$;

do $trigger$
begin
    if not exists (select from pg_catalog.pg_trigger where tgrelid = 'synapsedb.pending_type_lock'::pg_catalog.regclass) then
        create constraint trigger lock_types_at_commit after insert on synapsedb.pending_type_lock initially deferred
            for each row execute function synapsedb.lock_types_at_commit();
    end if;
end
$trigger$;

-- Suffices for changes that no other transaction can see before the commit. The agent's own DDL takes the lock immediately.
create or replace function synapsedb.lock_definitions_at_commit() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $lock$
declare
    is_replica constant boolean := current_setting('session_replication_role') = 'replica';
    place tid;
begin
    if is_replica and not synapsedb.coordinates_ddl() then
        perform synapsedb.lock_for_changed_types();
        return;
    elsif is_replica then
        -- Otherwise the trigger would not be queued.
        set local session_replication_role = origin;
    end if;
    insert into synapsedb.pending_type_lock default values returning ctid into place;
    delete from synapsedb.pending_type_lock where ctid = place;
    perform set_config('synapsedb.has_changed_type', 'on', true);
    if is_replica then
        set local session_replication_role = replica;
    end if;
end
$lock$;

-- Runs at the end of a statement. Adding a value to an enum leaves its row in pg_type unchanged, and needs no lock.
create or replace function synapsedb.lock_type_definitions() returns event_trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $lock$
begin
    if tg_tag in ('CREATE CAST', 'ALTER DOMAIN') or exists (
        select from pg_type where typtype in ('e', 'd') and case when age(xmin) <= 0 then synapsedb.is_own_xid(xmin) end)
    then
        perform synapsedb.lock_definitions_at_commit();
    end if;
end
$lock$;

-- Locks a table or materialized view, and returns what its quoted name denotes from then on. Resolving the name first would
-- let its owner put another table in its place while the caller waits for the lock.
create or replace function synapsedb.lock_by_name(quoted text) returns regclass
language plpgsql set search_path = pg_catalog, pg_temp as $name$
begin
    lock table synapsedb.definition_lock in row share mode;
    return (pg_get_object_address(
        case (select relkind from pg_class where oid = quoted::regclass)
            when 'm' then 'materialized view' when 'v' then 'view' else 'table' end,
        parse_ident(quoted), '{}')).objid;
end
$name$;

revoke all on function synapsedb.take_definition_lock(integer), synapsedb.lock_for_changed_types(), synapsedb.lock_types_at_commit(),
    synapsedb.lock_definitions_at_commit(), synapsedb.lock_by_name(text) from public;
