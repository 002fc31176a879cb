-- Makes LOCK TABLE on an undistributed table stop the writers on other nodes (docs/decisions/090-row-locks-on-the-owner.md). Their lock
-- sessions take ROW EXCLUSIVE on the primary, as a request with mode 5, and verify that the statement has seen the last holders.

-- The transactions that have locked a table against writes. Not replicated.
create unlogged table if not exists synapsedb.table_lock (relation oid not null, ended_at timestamptz not null);
do $index$
begin
    if pg_catalog.to_regclass('synapsedb.table_lock_relation') is null then
        create index table_lock_relation on synapsedb.table_lock (relation, ended_at);
    end if;
end
$index$;

-- The persistent, undistributed tables of users that the transaction has locked in one of these modes.
create or replace function synapsedb.locked_undistributed_tables(modes text[]) returns setof oid language plpgsql
set search_path = pg_catalog, pg_temp as $tables$
begin
    return query select distinct c.oid from pg_lock_status() l join pg_class c on c.oid = l.relation
    where l.pid = pg_backend_pid() and l.mode = any (modes) and c.oid >= 16384 and c.relkind in ('r', 'p') and c.relpersistence = 'p'
        and c.relnamespace <> 'synapsedb'::regnamespace and not exists (select from synapsedb.distribution d where d.relation = c.oid);
end
$tables$;

-- Called by a router before the commit of a transaction that may have run LOCK TABLE. One without writes cannot be missed.
create or replace function synapsedb.record_table_locks() returns void language plpgsql security definer
set search_path = pg_catalog, pg_temp as $record$
begin
    if pg_current_xact_id_if_assigned() is not null and current_setting('transaction_read_only') = 'off' then
        insert into synapsedb.table_lock select t, clock_timestamp()
        from synapsedb.locked_undistributed_tables('{ShareLock, ShareRowExclusiveLock, ExclusiveLock, AccessExclusiveLock}') t;
    end if;
end
$record$;

-- The tables whose locks the transaction has requested.
create or replace function synapsedb.requested_tables() returns oid[] language sql stable
    return pg_catalog.string_to_array(coalesce(pg_catalog.current_setting('synapsedb.requested_tables', true), ''), ' ')::oid[];

-- Called before a write to an undistributed table on another node than the primary. Which partitions it writes is not known yet.
create or replace function synapsedb.announce_table_lock(target oid) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $announce$
begin
    if coalesce(current_setting('synapsedb.table_lock_list', true), '') = ''
        and (target <> all (synapsedb.requested_tables()) or (select relhassubclass from pg_class where oid = target))
    then
        perform synapsedb.append_lock_request('synapsedb.table_lock_list',
            row(null, null, target, null, '', null, null, 5, 'table', false)::synapsedb.lock_request);
    end if;
end
$announce$;

-- Requests the locks that such writes have taken on this node.
create or replace function synapsedb.request_table_locks() returns void language plpgsql
set search_path = pg_catalog, pg_temp as $request$
declare
    requested constant oid[] := synapsedb.requested_tables();
    tables constant oid[] := array(select synapsedb.locked_undistributed_tables('{RowExclusiveLock, AccessExclusiveLock}')
        except select unnest(requested));
begin
    perform from synapsedb.remove_lock_requests('synapsedb.table_lock_list', 1);
    perform synapsedb.append_lock_request('synapsedb.row_lock_list',
        row(null, null, t, 64, '', null, '(0,0)', 5, 'table', false)::synapsedb.lock_request) from unnest(tables) t;
    perform set_config('synapsedb.requested_tables', array_to_string(requested || tables, ' '), true);
end
$request$;

-- Takes such a lock in a lock session. Returns the last holders that have committed within `age`, and whether it has waited for a
-- holder that has left no record, such as a direct connection. Holders of mode SHARE can commit in another order than they are recorded.
create or replace function synapsedb.lock_table(target regclass, age interval, out holders xid[], out is_uncertain boolean)
language plpgsql set search_path = pg_catalog, pg_temp as $lock$
declare
    statement constant text := format('lock table only %s in row exclusive mode', target);
    waited_since timestamptz;
begin
    begin
        execute statement || ' nowait';
    exception when lock_not_available then
        waited_since := clock_timestamp();
        execute statement;
    end;
    select array_agg(holder) filter (where committed > coalesce(waited_since, clock_timestamp()) - age),
        waited_since is not null and bool_or(committed > waited_since) is not true
    into holders, is_uncertain
    from (select xmin from synapsedb.table_lock where relation = target order by ended_at desc limit 10) last (holder),
        pg_xact_commit_timestamp(holder) committed;
end
$lock$;

revoke all on function synapsedb.locked_undistributed_tables(text[]), synapsedb.announce_table_lock(oid),
    synapsedb.request_table_locks(), synapsedb.lock_table(regclass, interval) from public;
