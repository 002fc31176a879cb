-- The server's side of the global DDL lock. Every transaction that runs DDL, or waits to, locks this table in ROW SHARE mode.
-- The agent obtains the global lock while the table is locked, and locks the table exclusively to give the global lock away.
create table if not exists synapsedb.ddl_lock (
    only_row boolean primary key default true check (only_row),
    refuses_without_majority boolean not null
);

-- The agent stores the gate here at least once per second (synapsedb_core::ddl_lock::Gate). A sequence is independent of
-- snapshots, and an unlogged one is empty after a crash and in every copy of the server.
create unlogged sequence if not exists synapsedb.ddl_gate minvalue 0;

-- The epoch of the grant if this value of the gate is open. Every statement checks it three times, so it can be inlined.
create or replace function synapsedb.open_epoch(gate bigint) returns text language sql volatile
    return case when gate & 3 = 1
        and pg_catalog.abs((gate >> 20) - 5000 - pg_catalog.date_part('epoch', pg_catalog.clock_timestamp()) * 1000) < 5000
        then ((gate >> 2) & 262143)::text end;

-- The state of the gate: `open`, `closed`, `catching up` or `unavailable`. An agent that has missed its deadline by three
-- seconds is absent, which counts as having no majority. A deadline far in the future means that the clock was set back.
create or replace function synapsedb.read_ddl_gate(out state text, out epoch text) language plpgsql
set search_path = pg_catalog, pg_temp as $read$
declare
    started_ms constant bigint := date_part('epoch', pg_postmaster_start_time()) * 1000;
    gate bigint := pg_sequence_last_value('synapsedb.ddl_gate'::regclass);
    remaining_ms float8;
begin
    -- After the server has started, the gate is closed while the agent has time to write it.
    if gate is null or gate >> 20 < started_ms then
        gate := (started_ms + 5000) << 20;
    end if;
    remaining_ms := (gate >> 20) - date_part('epoch', clock_timestamp()) * 1000;
    epoch := synapsedb.open_epoch(gate);
    state := case
        when remaining_ms not between -3000 and 10000 or gate & 3 = 3 then 'unavailable'
        when epoch is not null then 'open'
        when gate & 3 = 2 then 'catching up'
        else 'closed' end;
end
$read$;

-- The current sessions of the agent. Their names carry signals that no other role can forge.
create or replace function synapsedb.agent_sessions() returns table (pid integer, name text, waits_for_lock boolean)
language plpgsql set search_path = pg_catalog, pg_temp as $sessions$
declare
    agent constant oid := to_regrole(quote_ident(current_user));
    database constant oid := (select oid from pg_database where datname = current_database());
begin
    perform pg_stat_clear_snapshot();
    return query select a.pid, a.application_name, a.wait_event_type is not distinct from 'Lock'
        from pg_stat_get_activity(null) a
        where a.usesysid = agent and a.datid = database and a.application_name like 'synapsedb %';
end
$sessions$;

-- Makes the agent read pg_locks. It keeps an idle session whose termination it notices, so it does not have to poll.
create or replace function synapsedb.wake_agent() returns void language plpgsql
set search_path = pg_catalog, pg_temp set client_min_messages = error as $wake$
begin
    perform pg_terminate_backend(pid) from synapsedb.agent_sessions() where name = 'synapsedb ddl signal';
end
$wake$;

-- Whether the decoding of the WAL waits for a lock of this session, directly or through other sessions.
create or replace function synapsedb.blocks_publisher() returns boolean language plpgsql
set search_path = pg_catalog, pg_temp set jit = off as $blocks$
begin
    return exists (
        with recursive waiting (pid) as (
            select pid from synapsedb.agent_sessions()
            where waits_for_lock and (name like 'synapsedb publisher%' or name = 'synapsedb fallback decoder')
            union
            select unnest(pg_blocking_pids(pid)) from waiting)
        select from waiting where pid = pg_backend_pid());
end
$blocks$;

-- One step of a wait for the agent that began at `started`. `needs_apply` says that the wait ends only when the local apply
-- workers have advanced, and `has_run` that the statement has already run and holds its locks.
create or replace function synapsedb.wait_for_agent(awaited text, started timestamptz, step integer, needs_apply boolean,
    has_run boolean) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $wait$
declare
    waited constant interval := clock_timestamp() - started;
begin
    if waited >= nullif(current_setting('lock_timeout'), '0')::interval then
        raise exception 'canceling statement due to lock timeout' using errcode = 'lock_not_available',
            detail = format('The statement was waiting for %s.', awaited), hint = 'Run `synapsedb locks` to see what blocks it.';
    end if;
    -- A background build waits for every older snapshot, but the apply workers rarely wait for the build.
    if needs_apply and waited > interval '200 ms' and exists (
        select from synapsedb.agent_sessions()
        where waits_for_lock and (name like 'synapsedb apply %' or name = 'synapsedb index build' and waited > interval '3 s')
            and pg_backend_pid() = any (pg_blocking_pids(pid)))
    then
        raise exception '%', case when has_run then 'could not serialize access due to a concurrent change on another node'
                else 'deadlock detected' end
            using errcode = case when has_run then 'serialization_failure' else 'deadlock_detected' end,
                detail = format('The transaction waits for %s, and holds a lock that a replicated change needs first.', awaited),
                hint = 'The statement had no effect. Retry the transaction.';
    end if;
    -- The agent must decode the earlier commits first, which opens catalogs and the composite types of their rows.
    if step % 50 = 49 and waited > interval '1 s' and synapsedb.blocks_publisher() then
        raise exception 'could not serialize access because this transaction blocks replication' using errcode = 'serialization_failure',
            detail = format('The transaction waits for %s, and holds a lock that logical decoding needs first.', awaited),
            hint = 'The statement had no effect. Retry the transaction.';
    end if;
    if step % 50 = 0 then
        perform synapsedb.wake_agent();
    end if;
    if step % 1500 = 1499 then
        raise notice 'still waiting for % after % seconds', awaited, round(date_part('epoch', waited))
            using hint = 'Run `synapsedb locks` to see what blocks it.';
    end if;
    perform pg_sleep(least(1 + step / 4, 20) / 1000.0);
end
$wait$;

-- The slow path of acquire_ddl_lock().
create or replace function synapsedb.await_ddl_lock(has_run boolean) returns text
language plpgsql set search_path = pg_catalog, pg_temp as $await$
declare
    started constant timestamptz := clock_timestamp();
    earlier constant text := nullif(nullif(current_setting('synapsedb.ddl_epoch', true), ''), 'none');
    gate record;
    step integer := 0;
begin
    loop
        gate := synapsedb.read_ddl_gate();
        -- The agent resumes the replication of a suspended database when it sees this wait.
        exit when gate.state = 'open' or gate.state = 'unavailable' and not (clock_timestamp() < started + interval '10 s'
            and exists (select from synapsedb.additional_database where has_contents)
            and not exists (select from synapsedb.agent_sessions() where name = 'synapsedb ddl signal'
                and pg_sequence_last_value('synapsedb.ddl_gate'::regclass) & 3 = 3)
            and exists (select from pg_stat_replication where application_name = 'synapsedb publisher'));
        perform synapsedb.wait_for_agent('the global DDL lock', started, step, gate.state = 'catching up', has_run);
        step := step + 1;
    end loop;
    if earlier is not null and (gate.state, gate.epoch) is distinct from ('open', earlier) then
        raise exception 'this node lost the global DDL lock during the transaction' using errcode = 'serialization_failure',
            detail = 'The node lost contact with its agent or with a majority of the cluster. The DDL was not committed.',
            hint = 'Check `synapsedb status`, then retry the transaction.';
    elsif gate.state = 'open' then
        return gate.epoch;
    elsif exists (select from synapsedb.ddl_lock where refuses_without_majority) then
        raise exception 'could not obtain the global DDL lock' using errcode = 'object_not_in_prerequisite_state',
            detail = 'The agent is not running or cannot reach a majority, and schema.without_majority is "refuse". '
                'Nothing was changed.',
            hint = 'Check `synapsedb status`, then run the statement again.';
    end if;
    return null;
end
$await$;

-- Waits until this node holds the global DDL lock, which it then keeps until the transaction ends. Returns the epoch of the
-- grant, or null if the lock is unavailable and DDL may run without it.
create or replace function synapsedb.acquire_ddl_lock(has_run boolean) returns text
language plpgsql set search_path = pg_catalog, pg_temp as $acquire$
declare
    gate bigint;
    epoch text;
begin
    lock table synapsedb.ddl_lock in row share mode;
    gate := pg_sequence_last_value('synapsedb.ddl_gate'::regclass);
    epoch := synapsedb.open_epoch(gate);
    if epoch = coalesce(nullif(current_setting('synapsedb.ddl_epoch', true), ''), epoch) then
        return epoch;
    end if;
    return synapsedb.await_ddl_lock(has_run);
end
$acquire$;

create or replace function synapsedb.lock_schema() returns void language plpgsql security definer
set search_path = pg_catalog, pg_temp as $lock$
begin
    perform synapsedb.acquire_ddl_lock(false);
end
$lock$;

-- Whether the session's DDL is coordinated. The agent's own statements follow from DDL that was coordinated. A
-- migration runs a user's statements, even if it was submitted with the agent's role.
create or replace function synapsedb.coordinates_ddl() returns boolean language sql volatile
    return synapsedb.captures_ddl()
        and not (session_user = current_user and pg_catalog.current_setting('application_name') like 'synapsedb %'
            and pg_catalog.current_setting('application_name') <> 'synapsedb migration');

-- Called for every statement that is replicated. The start trigger has usually obtained the lock already.
create or replace function synapsedb.require_ddl_lock() returns boolean language plpgsql
set search_path = pg_catalog, pg_temp as $require$
declare
    epoch text;
begin
    if not synapsedb.coordinates_ddl() then
        return false;
    end if;
    if coalesce(current_setting('synapsedb.first_ddl_us', true), '') = '' then
        -- The statement has resolved its names since client_begin_statement().
        epoch := set_config('synapsedb.first_ddl_us', coalesce(
            nullif(current_setting('synapsedb.statement_us', true), ''),
            (extract(epoch from clock_timestamp()) * 1e6)::bigint::text), true);
    end if;
    epoch := synapsedb.acquire_ddl_lock(true);
    if epoch is null and current_setting('synapsedb.ddl_epoch', true) is distinct from 'none' then
        raise warning 'running DDL without the global DDL lock'
            using detail = 'The agent is not running or cannot reach a majority, or an update of the cluster is in progress.',
                hint = 'Avoid DDL on other nodes until `synapsedb status` is healthy. `synapsedb schema diff` finds differences.';
    end if;
    return set_config('synapsedb.ddl_epoch', coalesce(epoch, 'none'), true) <> 'none';
end
$require$;

-- The lock can be taken from a node that is cut off, so a transaction checks it again when it commits.
create or replace function synapsedb.check_ddl_lock() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $check$
declare
    statement constant text := extract(epoch from statement_timestamp());
    gate bigint;
    epoch text;
begin
    -- The commit would otherwise wait for this lock after the checks.
    if current_setting('synapsedb.has_changed_type', true) = 'on' then
        perform synapsedb.take_definition_lock(1600);
    end if;
    gate := pg_sequence_last_value('synapsedb.ddl_gate'::regclass);
    if current_setting('synapsedb.ddl_epoch', true) not in ('', 'none', coalesce(synapsedb.open_epoch(gate), '')) then
        epoch := synapsedb.acquire_ddl_lock(true);
    end if;
    -- The trigger fires once for each statement of the transaction.
    if current_setting('synapsedb.ddl_checked', true) is distinct from statement and synapsedb.check_concurrent_ddl() then
        epoch := set_config('synapsedb.ddl_checked', statement, true);
    end if;
    return null;
end
$check$;
do $trigger$
begin
    if not exists (select from pg_catalog.pg_trigger where tgrelid = 'synapsedb.ddl'::pg_catalog.regclass) then
        create constraint trigger check_ddl_lock after insert on synapsedb.ddl deferrable initially deferred
            for each row execute function synapsedb.check_ddl_lock();
    end if;
end
$trigger$;

-- Whether a statement that has not run yet may concern only temporary objects.
create or replace function synapsedb.may_be_temporary(tag text, source text, is_nested boolean, path text) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $temporary$
declare
    folded constant text := lower(source);
begin
    if strpos(folded, 'temp') > 0 and (folded ~ '\mpg_temp\w*"?\s*\.'
        or (tag in ('CREATE TABLE', 'CREATE TABLE AS', 'SELECT INTO', 'CREATE VIEW', 'CREATE SEQUENCE') or tag like 'DROP %')
            and folded ~ '\m(create(\s+or\s+replace)?|into)\s+((global|local)\s+)?temp(orary)?\M')
    then
        return true;
    end if;
    -- Functions commonly drop a temporary table that may not exist before they create it.
    if is_nested and tag like 'DROP %' and strpos(folded, 'exists') > 0 or path ~* '^\s*"?pg_temp' then
        return true;
    end if;
    if pg_my_temp_schema() = 0 then
        return false;
    end if;
    return exists (
        select from pg_depend d, lower((pg_identify_object_as_address(d.classid, d.objid, 0)).object_names[2]) name
        where (d.refclassid, d.refobjid) = ('pg_namespace'::regclass, pg_my_temp_schema())
            and strpos(folded, replace(name, '"', '""')) > 0
            and (name !~ '^\w+$' or folded ~ ('\m' || name || '\M')))
        or tag like '% INDEX' and exists (
            select from pg_class where relnamespace = pg_my_temp_schema() and strpos(folded, lower(relname)) > 0);
end
$temporary$;

-- Obtains the lock and drains tables before a statement takes its own locks. This is only an attempt, because the text of a
-- statement is not always known: require_ddl_lock() and client_drain_changed() catch up afterwards.
create or replace function synapsedb.prepare_ddl(tag text, path text, schemas name[]) returns boolean
language plpgsql security definer set search_path = pg_catalog, pg_temp as $prepare$
declare
    stack text;
    caller text;
    source text;
begin
    if tag = 'REINDEX' or tag like '% SUBSCRIPTION' or not synapsedb.coordinates_ddl() then
        return false;
    end if;
    get diagnostics stack = pg_context;
    caller := substr(stack, length(split_part(stack, E'\n', 1)) + length(split_part(stack, E'\n', 2)) + 3);
    if caller = '' then
        source := current_query();
    elsif strpos(caller, 'function synapsedb.') + strpos(caller, 'function "synapsedb".') > 0 then
        return false;
    elsif caller like 'SQL statement "%' then
        source := substr(caller, 16, least(nullif(strpos(caller, E'"\nPL/'), 0), nullif(strpos(caller, E'"\nSQL '), 0),
            length(caller)) - 16);
    end if;
    -- A text of many statements is examined only until one of them has taken the lock.
    if source is null or coalesce(current_setting('synapsedb.ddl_epoch', true), '') = ''
        and (caller <> '' or pg_my_temp_schema() <> 0 or strpos(lower(source || path collate "C"), 'temp') > 0)
        and synapsedb.may_be_temporary(tag, source, caller <> '', path)
    then
        return synapsedb.forget_ddl_text();
    end if;
    if synapsedb.acquire_ddl_lock(false) is null then
        return false;
    end if;
    -- PostgreSQL would report that the index is missing or invalid.
    if tag = 'ALTER TABLE' and left(source, 10000) ~* 'using[[:space:]]+index' then
        perform synapsedb.refuse_before_pending(tag, source);
    end if;
    return synapsedb.drain_named(tag, source, caller <> '', schemas);
end
$prepare$;

-- It has no SET clause, so that it sees the caller's search_path.
create or replace function synapsedb.client_start_ddl() returns event_trigger language plpgsql as $start$
declare
    drained boolean;
begin
    drained := synapsedb.prepare_ddl(tg_tag, pg_catalog.current_setting('search_path'), pg_catalog.current_schemas(true));
end
$start$;

revoke all on function synapsedb.read_ddl_gate(), synapsedb.agent_sessions(), synapsedb.wake_agent(), synapsedb.await_ddl_lock(boolean),
    synapsedb.wait_for_agent(text, timestamptz, integer, boolean, boolean), synapsedb.acquire_ddl_lock(boolean),
    synapsedb.require_ddl_lock(), synapsedb.check_ddl_lock(), synapsedb.may_be_temporary(text, text, boolean, text),
    synapsedb.blocks_publisher() from public;
grant execute on function synapsedb.lock_schema(), synapsedb.prepare_ddl(text, text, name[]) to public;
