-- Keeps the result of the check for user code valid until the agent's statement has run.
--
-- The table's own lock excludes most DDL. CREATE STATISTICS, CREATE INDEX CONCURRENTLY and ALTER SCHEMA take no
-- conflicting lock, although they can add an expression to a table or give its name to another one. They therefore lock this
-- empty table exclusively, and each of the agent's transactions on users' tables locks it in ROW SHARE mode first.
create unlogged table if not exists synapsedb.definition_lock ();

create or replace function synapsedb.lock_definitions() returns event_trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp
set standard_conforming_strings = on as $lock$
declare
    own_timeout constant text := current_setting('lock_timeout');
    deadline constant timestamptz := clock_timestamp() + nullif(own_timeout, '0')::interval;
    attempt_ms integer := 100;
    -- Only a superuser can set session_replication_role.
    background_build constant text := case when current_setting('session_replication_role') = 'replica'
        then nullif(current_setting('synapsedb.pending_ddl', true), '') end;
begin
    if background_build is not null then
        perform synapsedb.check_pending_build(background_build::bigint);
    end if;
    -- An index on a plain list of columns has no expression.
    if tg_tag = 'CREATE INDEX'
        and (current_query() !~* 'concurrently' or current_query() ~ '^[\w\s."]*\([\w\s,"]*\)[\s;]*$')
    then
        return;
    end if;
    -- An apply worker holds the lock in ROW SHARE mode already, and relies on the detection of deadlocks.
    if pg_replication_origin_session_is_setup() then
        lock table synapsedb.definition_lock in exclusive mode;
        return;
    end if;
    -- Apply workers queue behind a waiting request, so it pauses between attempts. The longest exceeds deadlock_timeout.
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
        attempt_ms := least(2 * attempt_ms, case when background_build is null then 1600 else 400 end);
    end loop;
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

revoke all on function synapsedb.lock_by_name(text) from public;
