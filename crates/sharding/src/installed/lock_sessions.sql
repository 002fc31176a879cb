-- Locks rows in a session of the agent, for a transaction of another node.

-- Like as_role(), for the owner of a table. It keeps the settings that mark a lock session and its ranges.
create or replace function synapsedb.lock_as_owner(target regclass, path text, statement text, columns text) returns setof record
language plpgsql set search_path = pg_catalog, pg_temp as $lock$
declare
    ranges constant text := current_setting('synapsedb.locked_ranges', true);
begin
    return query execute format('select * from synapsedb.as_role($1, $2, $3, $4) as r (%s)', columns)
        using synapsedb.role_for(array[target], true), path, statement, columns;
    perform set_config('application_name', 'synapsedb locks', true), set_config('synapsedb.locked_ranges', coalesce(ranges, ''), true);
end
$lock$;

-- Locks this node's own rows that an element of the argument of locked_tables() selects. A name that several tables have selects
-- none. The subtransaction that holds the locks and their mode are recorded for lock_rows().
create or replace function synapsedb.lock_range(claim jsonb, mode integer, caller name) returns void language plpgsql
set search_path = pg_catalog, pg_temp set synapsedb.permit = '{"depth": "any"}' as $lock$
declare
    named constant oid := (select min(oid) from pg_class where relname = (claim ->> 0)::name and relkind in ('r', 'p')
        and relpersistence = 'p' and oid >= 16384 and relnamespace <> 'synapsedb'::regnamespace having count(*) = 1);
    owned constant bigint := coalesce(pg_sequence_last_value('synapsedb.shard_gate'::regclass), 0);
    holder xid;
    probe tid;
    target regclass;
begin
    if (has_any_column_privilege(caller, named, 'update') or has_table_privilege(caller, named, 'delete')) is not true then
        return;
    end if;
    insert into synapsedb.lock_request values (pg_current_xact_id(), null, named, null, '', null, null, mode, '', false)
    returning xmin, ctid into holder, probe;
    delete from synapsedb.lock_request where ctid = probe;
    for target in select oid from pg_class where relkind = 'r' and oid = any (array(select relid::oid from pg_partition_tree(named)) || named) loop
        perform from synapsedb.lock_sql(target, 't') s, synapsedb.claim_condition(caller, target, named, claim -> 1) c,
            synapsedb.lock_as_owner(target, 'pg_catalog, pg_temp',
                format('select count(*) from (select from only %s t where %s and %s %s) locked', target, coalesce(c.condition, 'true'),
                    case s.vote when '64' then synapsedb.owns_rows(64)::text else synapsedb.in_shards(s.vote, owned) end,
                    synapsedb.lock_clause(mode)), 'n bigint') as r (n bigint);
    end loop;
    perform set_config('synapsedb.locked_ranges', concat(current_setting('synapsedb.locked_ranges', true), ' ', holder, ':', mode), true);
end
$lock$;

-- Locks the rows with these keys, in their order. Returns the number of each key that has a row, the row's digest, and its writer
-- followed by its last lockers. Each locker replaces the trace of the previous one, so the result also says whether that trace is
-- unreliable, and which of the lockers have committed within `age`. Mode 5 locks the table instead.
create or replace function synapsedb.lock_rows(name text, keys text[], mode integer, waits boolean, age interval)
returns table (number bigint, digest bigint, transactions xid[], is_uncertain boolean, recent xid[]) language plpgsql
set search_path = pg_catalog, pg_temp set synapsedb.permit = '{"depth": "any"}' as $lock$
declare
    target constant regclass := to_regclass(name);
    last_commit constant text := '(pg_last_committed_xact()).xid';
    locking constant text := synapsedb.lock_clause(mode) || ' of t' || case when waits then '' else ' nowait' end;
    holders constant xid[] := array(select split_part(r, ':', 1)::xid
        from string_to_table(current_setting('synapsedb.locked_ranges', true), ' ') r where split_part(r, ':', 2) >= mode::text);
    s record;
    query text;
begin
    if target is null then
        return;
    elsif mode = 5 then
        -- The frozen transaction stands for the writer.
        return query select 1::bigint, 0::bigint, '2'::xid || l.holders, l.is_uncertain, coalesce(l.holders, '{}')
        from synapsedb.lock_table(target, age) l;
        return;
    end if;
    s := synapsedb.lock_sql(target, 't');
    -- The columns are read before the row is locked. Without a commit in between, no other transaction has held the lock meanwhile.
    query := format('select k.n, l.*, b.last is not distinct from %s from unnest(%L::text[]) with ordinality k (k, n), '
        'lateral (select %1$s as last, k.n offset 0) b, '
        'lateral (select %3$s, t.xmin, t.xmax from only %4$s t where b.last is distinct from ''1'' and ',
        last_commit, keys, s.digest, target) || synapsedb.has_key(target) || format(' %s) l', locking);
    query := coalesce(query, format('select k.n, k.k::bigint, t.xmin, t.xmax, false from unnest(%L::text[]) with ordinality k (k, n) '
        'join only %s t on %s = k.k::bigint %s', keys, target, s.digest, locking));
    return query
    select r.n, r.digest, r.writer || lockers, not (is_held or r.is_quiet and not exists (
            select from unnest(lockers) x where synapsedb.xid_status(x) in ('in progress', 'aborted'))),
        array(select x from unnest(lockers) x, pg_xact_commit_timestamp(x) committed
            where not is_held and committed > clock_timestamp() - age and committed is distinct from pg_xact_commit_timestamp(r.writer))
    from synapsedb.lock_as_owner(target, synapsedb.table_search_path(target), query,
            'n bigint, digest bigint, writer xid, locker xid, is_quiet boolean') as r (n bigint, digest bigint, writer xid, locker xid, is_quiet boolean),
        array_remove(synapsedb.xmax_members(r.locker, (select relminmxid from pg_class where oid = target)), r.writer) lockers,
        lateral (select lockers && holders) h (is_held);
end
$lock$;

revoke all on function synapsedb.lock_as_owner(regclass, text, text, text), synapsedb.lock_range(jsonb, integer, name),
    synapsedb.lock_rows(text, text[], integer, boolean, interval) from public;
