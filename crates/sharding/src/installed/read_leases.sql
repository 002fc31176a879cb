-- Keeps this node from changing the definitions or shards of other owners while routers read them without catching up
-- (docs/decisions/067-shard-local-statements.md). A transaction that does so holds the lock (1398361607, 0).

-- A time in milliseconds. If positive, no such transaction commits before it. If negative, one has run at that time.
create unlogged sequence if not exists synapsedb.lease_promise minvalue -9223372036854775808;

-- Promises that no such transaction commits for a while. Refuses soon after one, so that a migration waits only once.
create or replace function synapsedb.promise_read_lease(duration_ms bigint) returns boolean language plpgsql
set search_path = pg_catalog, pg_temp as $promise$
declare
    now_ms constant bigint := date_part('epoch', clock_timestamp()) * 1000;
begin
    if not pg_try_advisory_xact_lock(1398361607, 0) then
        return false;
    end if;
    -- An agent that has just started may not know its prepared transactions yet.
    if abs(now_ms + pg_sequence_last_value('synapsedb.lease_promise'::regclass)) < 2000
        or exists (select from pg_prepared_xacts where database = current_database())
    then
        return false;
    end if;
    return setval('synapsedb.lease_promise', now_ms + duration_ms) > 0;
end
$promise$;

-- Waits until the promise has expired, and prevents another one until the transaction ends.
create or replace function synapsedb.end_read_leases() returns void language plpgsql security definer
set search_path = pg_catalog, pg_temp as $end$
declare
    promise bigint;
    now_ms bigint;
begin
    perform pg_advisory_xact_lock_shared(1398361607, 0);
    promise := pg_sequence_last_value('synapsedb.lease_promise'::regclass);
    now_ms := date_part('epoch', clock_timestamp()) * 1000;
    -- A crash empties the sequence.
    if promise > now_ms or promise is null and exists (select from synapsedb.distribution) then
        perform pg_sleep(least(promise - now_ms, 250) / 1000.0);
    end if;
    perform setval('synapsedb.lease_promise', -now_ms) where not current_setting('transaction_read_only')::boolean;
end
$end$;

create or replace function synapsedb.end_read_leases_for_ddl() returns trigger language plpgsql
set search_path = pg_catalog, pg_temp as $ddl$
begin
    perform synapsedb.end_read_leases();
    return null;
end
$ddl$;

do $trigger$
begin
    if not exists (select from pg_catalog.pg_trigger
        where (tgrelid, tgname) = ('synapsedb.ddl'::pg_catalog.regclass, 'end_read_leases'))
    then
        create trigger end_read_leases after insert on synapsedb.ddl execute function synapsedb.end_read_leases_for_ddl();
        alter table synapsedb.ddl enable always trigger end_read_leases;
    end if;
end
$trigger$;

-- For each distributed table, whether reads and writes of one key involve no rows of other shards. This concerns the
-- statements that synapsedb_pg::sql::targets::confined() accepts.
create or replace function synapsedb.shard_local_tables() returns table (relation regclass, reads boolean, writes boolean)
language plpgsql stable set search_path = pg_catalog, pg_temp as $tables$
#variable_conflict use_column
declare
    -- The functions that can read tables, whatever their declared volatility.
    readers constant oid[] := array(
        select p.oid from pg_proc p join pg_language l on l.oid = prolang
        where p.oid >= 16384 and pronamespace::regnamespace::text not in ('synapsedb', 'pg_synapsedb')
            and (lanname not in ('c', 'internal') or provolatile = 'v' and 'internal'::regtype <> all (proargtypes)));
begin
    -- Any statement can reach casts, operators, domains, overloaded built-in functions and the notation row.function.
    if exists (select from pg_depend d where refclassid = 'pg_proc'::regclass and refobjid = any (readers)
            and (classid in ('pg_cast'::regclass, 'pg_operator'::regclass, 'pg_type'::regclass, 'pg_amproc'::regclass)
                or exists (select from pg_constraint k where (k.tableoid, k.oid) = (classid, objid) and contypid <> 0)
                or exists (select from pg_proc p where (p.tableoid, p.oid) = (classid, objid)
                    and proname in ('count', 'sum', 'min', 'max', 'avg'))))
        or exists (select from pg_proc where oid = any (readers)
            and (proname in ('count', 'sum', 'min', 'max', 'avg', 'now') or pronargs - pronargdefaults <= 1
                and (select typtype from pg_type where oid = proargtypes[0]) in ('c', 'p')))
    then
        return;
    end if;
    return query
    select d.relation, true, c.relkind = 'r' and not c.relispartition
        and not exists (select from pg_trigger where tgrelid = c.oid and not tgisinternal and tgfoid = any (readers))
        and not exists (select from synapsedb.cross_shard_constraints(c.oid, null))
        and not exists (
            select from pg_constraint k left join synapsedb.distribution parent on parent.relation = k.confrelid
            where k.oid in (select tgconstraint from pg_trigger where tgrelid = c.oid) and k.contype = 'f'
                and (k.conrelid = c.oid and k.confkey[array_position(k.conkey, d.key)] is distinct from coalesce(parent.key, 0)
                    or k.confrelid = c.oid and (k.confdeltype not in ('a', 'r') or k.confupdtype not in ('a', 'r'))))
        -- Defaults, constraints, indexes and the conditions of triggers.
        and not exists (select from pg_depend part join pg_depend used using (classid, objid)
            where (part.refclassid, part.refobjid) = (c.tableoid, c.oid) and part.deptype in ('a', 'i')
                and used.refclassid = 'pg_proc'::regclass and used.refobjid = any (readers))
    from synapsedb.distribution d join pg_class c on c.oid = d.relation
    where not c.relrowsecurity and not c.relhasrules and not exists (
        select from pg_class o where o.relname = c.relname and o.oid <> c.oid and o.relpersistence <> 't');
end
$tables$;

revoke all on function synapsedb.promise_read_lease(bigint), synapsedb.end_read_leases_for_ddl() from public;
grant execute on function synapsedb.end_read_leases() to public;
