-- Keeps a statement from using a view, routine or trigger that its router has not analyzed. The router precedes each request with
-- check_definitions(). DDL locks the names that it changes, and then waits for the requests that have passed the check.
--
--   (1398361605, 0): DDL is running        (1398361606, hash of a name): it has changed this name; the empty name stands for any

-- A digest for each name of shard_dependents(). It is stored as a function, because that is independent of the caller's snapshot.
do $install$
begin
    if pg_catalog.to_regproc('synapsedb.definition_digests') is null then
        create function synapsedb.definition_digests() returns jsonb language plpgsql set search_path = pg_catalog, pg_temp
            as 'begin return ''{}''; end';
    end if;
end
$install$;

-- `names` are the identifiers of the request, or null if it can use any. `known` has the router's digests for them. A cursor keeps
-- its names locked, because it runs in later requests.
create or replace function synapsedb.check_definitions(names name[], known jsonb, is_cursor boolean) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $check$
declare
    current jsonb;
    name text;
begin
    if is_cursor then
        perform pg_advisory_xact_lock_shared(1398361606, hashname(n)) from unnest(coalesce(names, '{""}')) n;
    end if;
    if not (pg_try_advisory_lock_shared(1398361605, 0) and pg_advisory_unlock_shared(1398361605, 0)) then
        -- Rolling the block back releases the locks.
        begin
            perform pg_advisory_xact_lock_shared(1398361606, hashname(n)) from unnest(coalesce(names, '{""}')) n;
            raise sqlstate 'SY0D0';
        exception when sqlstate 'SY0D0' then
        end;
    end if;
    -- Locking an object processes the pending cache invalidations.
    name := pg_get_object_address('schema', '{pg_catalog}', '{}');
    current := synapsedb.definition_digests();
    if names is null then
        names := array(select jsonb_object_keys(current));
    end if;
    foreach name in array names loop
        continue when not current ? name or current -> name = known -> name;
        if current_setting('synapsedb.changed_definitions', true) = 'on' then
            raise exception 'a query after DDL in the same transaction is not supported with partially stored tables'
                using errcode = 'feature_not_supported', hint = 'Commit the DDL first.';
        end if;
        raise exception '"%" was changed by concurrent DDL', name
            using errcode = 'serialization_failure', detail = 'The statement was not executed.', hint = 'Retry the transaction.';
    end loop;
end
$check$;

-- Waits for the running requests that may use these names. One that keeps waiting for a lock could wait for the caller, and is canceled.
create or replace function synapsedb.await_requests(names name[]) returns void language plpgsql
set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $await$
declare
    pattern constant text := (select '\mexecute\M|u&"|' || string_agg(synapsedb.name_pattern(n), '|') from unnest(names) n);
    truncated constant bigint := pg_size_bytes(current_setting('track_activity_query_size')) - 5;
    deadline constant timestamptz := clock_timestamp() + interval '1 s';
    backends integer[];
    blocked integer[];
begin
    loop
        perform pg_stat_clear_snapshot();
        select array_agg(pid), array_agg(pid) filter (where wait_event_type = 'Lock' and statement.may_use) into backends, blocked
        from pg_stat_activity, lateral (select query ~* pattern or octet_length(query) >= truncated) statement (may_use)
        where datname = current_database() and backend_type = 'client backend' and state = 'active' and pid <> pg_backend_pid()
            and (backends is null or pid = any (backends)) and not (usename = current_user and application_name like 'synapsedb %')
            and not (wait_event is not distinct from 'advisory' and pg_backend_pid() = any (pg_blocking_pids(pid)))
            -- A commit has run its statements, and DDL that waits for the global lock may wait for the caller.
            and wait_event is distinct from 'SyncRep'
            and pid not in (select pid from pg_locks where relation = 'synapsedb.ddl_lock'::regclass and pid is not null)
            -- The router's own statements lie between the check and the request.
            and (statement.may_use or clock_timestamp() < deadline and query ~ 'synapsedb|^(begin|commit)$');
        exit when backends is null;
        perform pg_cancel_backend(unnest(blocked)) where clock_timestamp() > deadline;
        perform pg_sleep(0.01);
    end loop;
end
$await$;

-- Updates the digests. A change of placement needs no wait here, because rows stay until the earlier transactions have ended.
create or replace function synapsedb.refresh_definitions(must_wait boolean) returns void language plpgsql
set search_path = pg_catalog, pg_temp set standard_conforming_strings = on set quote_all_identifiers = off set datestyle = iso
set intervalstyle = postgres set timezone = utc set extra_float_digits = 3 set bytea_output = hex as $refresh$
declare
    current jsonb;
    changed name[];
begin
    perform pg_advisory_xact_lock(1398361605, 0), pg_get_object_address('schema', '{pg_catalog}', '{}');
    select coalesce(jsonb_object_agg(name, digest), '{}') into current from (
        select name, hashtextextended(string_agg(definition, ',' order by definition collate "C"), 0) as digest
        from synapsedb.shard_dependents(), concat(class, on_write, need, key_type,
            case when class = 1259 and need = 'rows' then pg_get_viewdef(object) end) definition group by name) digests;
    if current = synapsedb.definition_digests() then
        return;
    end if;
    changed := array(select key from (select * from jsonb_each(current) except select * from jsonb_each(synapsedb.definition_digests())) c);
    if must_wait and changed <> '{}' then
        perform pg_advisory_xact_lock(1398361606, hashname(n)) from unnest(changed || '{""}') n;
        perform synapsedb.await_requests(changed), set_config('synapsedb.changed_definitions', 'on', true);
    end if;
    perform synapsedb.set_function_body('synapsedb.definition_digests', format('begin return %L; end', current));
end
$refresh$;

revoke all on function synapsedb.await_requests(name[]), synapsedb.refresh_definitions(boolean) from public;
