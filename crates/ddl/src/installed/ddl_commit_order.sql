-- Orders the commits of DDL transactions on one node, for the checks of concurrent_ddl.sql.
--
-- A transaction holds the advisory lock (1398361608, 0) from its checks until it has committed: exclusively if it can
-- change the meaning of other DDL, and otherwise in shared mode. No such change can therefore commit between another
-- transaction's checks and its commit.

-- The *markers*: the last transactions that renamed an object or changed default privileges, that revoked default
-- privileges, and that revoked privileges. A value has the time in seconds since 2020 in its upper half, and the
-- transaction ID in its lower half. Sequences are independent of snapshots.
create unlogged sequence if not exists synapsedb.last_rename;
create unlogged sequence if not exists synapsedb.last_default_privileges;
create unlogged sequence if not exists synapsedb.last_revocation;

-- The time, in milliseconds, at which a transaction last polled for the exclusive lock; zero once it has stopped.
create unlogged sequence if not exists synapsedb.exclusive_poll minvalue 0;

-- The holder can stay open: it may be prepared, have run SET CONSTRAINTS ALL IMMEDIATE or GRANT ON ALL TABLES, or wait
-- for a quorum. The wait therefore ends with a warning, because an error would fail transactions that do not conflict.
-- It is short, because the transaction holds its table locks meanwhile, and it polls, so that the holder never becomes
-- the victim of a deadlock. Polling has no queue, so a request for the shared lock yields to one for the exclusive lock,
-- for at most a quarter of its time.
create or replace function synapsedb.lock_ddl_commits(is_exclusive boolean) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $lock$
declare
    started constant timestamptz := clock_timestamp();
    timeout constant interval := least(current_setting('deadlock_timeout')::interval,
        nullif(current_setting('lock_timeout'), '0')::interval,
        nullif(current_setting('statement_timeout'), '0')::interval / 2);
    -- `off` if the transaction holds the lock, and `on` if it has given up.
    state text := coalesce(current_setting('synapsedb.is_unordered', true), '');
    now_ms bigint;
    polled_ms bigint;
begin
    while state <> 'on' loop
        now_ms := date_part('epoch', clock_timestamp()) * 1000;
        if (case when is_exclusive then pg_try_advisory_xact_lock(1398361608, 0)
            -- A canceled statement leaves the time of its last poll.
            when state = '' and abs(now_ms - pg_sequence_last_value('synapsedb.exclusive_poll')) < 1000
                and clock_timestamp() < started + timeout / 4 then false
            else pg_try_advisory_xact_lock_shared(1398361608, 0) end)
        then
            state := set_config('synapsedb.is_unordered', 'off', true);
            exit;
        elsif clock_timestamp() > started + timeout then
            state := set_config('synapsedb.is_unordered', 'on', true);
            perform synapsedb.warn_of_concurrent_ddl('could not wait for a concurrent transaction with DDL');
        elsif is_exclusive then
            polled_ms := setval('synapsedb.exclusive_poll', now_ms);
        end if;
        perform pg_sleep(0.002);
    end loop;
    if polled_ms is not null then
        perform setval('synapsedb.exclusive_poll', 0);
    end if;
    return true;
end
$lock$;

create or replace function synapsedb.warn_of_concurrent_ddl(message text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $warn$
begin
    raise warning '%', message
        using detail = 'The other nodes repeat DDL in commit order, in which it can fail or have another effect.',
            hint = 'Check `synapsedb repl quarantine` and `synapsedb schema diff`. Run migrations one at a time.';
end
$warn$;

-- Whether the transaction in a marker has committed after `since`. If it has not committed, the one that it replaced in
-- the marker may have.
create or replace function synapsedb.is_marked_since(marker regclass, since timestamptz) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $marked$
declare
    value constant bigint := pg_sequence_last_value(marker);
    writer constant xid := (value & 4294967295)::text;
begin
    if value is null or writer = pg_current_xact_id()::xid then
        return false;
    end if;
    return since < coalesce(pg_xact_commit_timestamp(writer), to_timestamp(1577836800 + (value >> 32) + 1));
end
$marked$;

-- The time, in microseconds, after which a statement that starts now can miss a commit. A transaction receives its
-- commit timestamp before it waits for the quorum, and becomes visible only afterwards.
create or replace function synapsedb.visible_until_us() returns bigint
language plpgsql set search_path = pg_catalog, pg_temp as $visible$
declare
    result timestamptz := clock_timestamp();
    marker text;
    value bigint;
begin
    foreach marker in array '{last_rename, last_default_privileges, last_revocation}'::text[] loop
        value := pg_sequence_last_value(('synapsedb.' || marker)::regclass);
        continue when value is null or case when pg_try_advisory_lock_shared(1398361609, value::bit(32)::integer)
            then pg_advisory_unlock_shared(1398361609, value::bit(32)::integer) end;
        result := least(result, pg_xact_commit_timestamp((value & 4294967295)::text::xid) - interval '1 ms');
    end loop;
    return extract(epoch from result) * 1e6;
end
$visible$;

-- Enters this transaction in the markers that note_ddl_change() has listed. The lock (1398361609, transaction ID) shows
-- that the transaction has not ended.
create or replace function synapsedb.set_ddl_markers() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $set$
declare
    value constant bigint := (floor(extract(epoch from clock_timestamp()))::bigint - 1577836800) << 32
        | pg_current_xact_id()::xid::text::bigint;
begin
    perform pg_try_advisory_xact_lock(1398361609, value::bit(32)::integer);
    perform setval('synapsedb.' || marker, value)
    from unnest('{last_rename, last_default_privileges, last_revocation}'::text[]) marker
    where strpos(current_setting('synapsedb.ddl_markers', true), marker) > 0;
end
$set$;

create or replace function synapsedb.note_ddl_change(marker text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $note$
declare
    markers constant text := coalesce(current_setting('synapsedb.ddl_markers', true), '');
begin
    if strpos(markers, marker) > 0 then
        return;
    end if;
    perform set_config('synapsedb.ddl_markers', markers || ' ' || marker, true);
    -- With immediate constraints, the checks have run already, and may not run again.
    if current_setting('synapsedb.ddl_checked', true) <> '' then
        perform synapsedb.lock_ddl_commits(true);
        perform synapsedb.set_ddl_markers();
    end if;
end
$note$;

-- Whether the running statement may match a pattern. The result for the query string, which can be long, is kept under
-- the pattern's name. The context does not quote the statements of an SQL function.
create or replace function synapsedb.may_mention(name text, pattern text) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $mention$
declare
    parameter constant text := 'synapsedb.mentions_' || name;
    query_id constant text := extract(epoch from statement_timestamp()) || ' ';
    known text := coalesce(current_setting(parameter, true), '');
    stack text;
begin
    if not starts_with(known, query_id) then
        known := set_config(parameter, query_id || coalesce(current_query() ~* pattern, true), true);
    end if;
    get diagnostics stack = pg_context;
    -- The call of this function contains the pattern.
    stack := substr(stack, strpos(stack, 'PL/pgSQL function synapsedb.begin_privilege_change('));
    return known = query_id || 'true' or strpos(stack, 'SQL function "') > 0 or stack ~* pattern;
end
$mention$;

-- Precedes a statement that changes privileges. One that applies to all objects of a schema must find the same objects
-- on every node, so other DDL commits either before the statement or after its transaction.
create or replace function synapsedb.begin_privilege_change(tag text) returns void
language plpgsql set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $begin$
begin
    if tag = 'ALTER DEFAULT PRIVILEGES' then
        perform synapsedb.note_ddl_change('last_rename');
        perform synapsedb.note_ddl_change('last_default_privileges') where synapsedb.may_mention('revoke', 'revoke');
        return;
    elsif tag <> 'GRANT' then
        perform synapsedb.note_ddl_change('last_revocation');
    end if;
    if synapsedb.may_mention('all', '\mall\s+(tables|sequences|functions|procedures|routines)\M') then
        perform synapsedb.lock_ddl_commits(true);
    end if;
end
$begin$;

revoke all on function synapsedb.lock_ddl_commits(boolean), synapsedb.warn_of_concurrent_ddl(text),
    synapsedb.is_marked_since(regclass, timestamptz), synapsedb.set_ddl_markers(), synapsedb.note_ddl_change(text),
    synapsedb.visible_until_us(), synapsedb.may_mention(text, text),
    synapsedb.begin_privilege_change(text) from public;
