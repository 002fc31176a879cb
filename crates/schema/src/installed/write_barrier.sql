-- Write barriers: the other nodes' side of draining. A barrier is a set of triggers that hold up local writers while the agent
-- keeps a session named `synapsedb barrier <id>`. A table lock would hold up the apply workers too, and would let the writers
-- run just before the DDL.

-- Whether the agent waits for a lock of this session, directly or behind other sessions. The removal of lifted barriers does
-- not count, because it times out immediately.
create or replace function synapsedb.blocks_agent() returns boolean language sql set search_path = pg_catalog, pg_temp as $blocks$
    with recursive agent as (select * from synapsedb.agent_sessions()), waiting (pid) as (
        select pid from agent where waits_for_lock
        union
        select unnest(pg_blocking_pids(pid)) from waiting where pid not in (select pid from agent where name = 'synapsedb ddl'))
    select exists (select from waiting where pid = pg_backend_pid())
$blocks$;

-- A waiting transaction has locked the table already, so it must give way when the agent needs that lock or one of its rows.
create or replace function synapsedb.wait_until_lifted(id text, table_name name) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $await$
declare
    deadline constant timestamptz := clock_timestamp() + nullif(current_setting('lock_timeout'), '0')::interval;
    -- A table can have the triggers of several lifted barriers.
    lifted text := coalesce(current_setting('synapsedb.lifted_barriers', true), '');
    is_up boolean;
    agent_waits boolean;
begin
    while strpos(lifted, '<' || id || '>') = 0 loop
        select bool_or(name = 'synapsedb barrier ' || id), bool_or(waits_for_lock) into is_up, agent_waits
            from synapsedb.agent_sessions();
        if is_up is not true or (synapsedb.read_ddl_gate()).state = 'unavailable' then
            lifted := set_config('synapsedb.lifted_barriers', lifted || '<' || id || '>', true);
        elsif agent_waits and synapsedb.blocks_agent() then
            raise exception 'could not serialize access due to a concurrent change of table "%" on another node', table_name
                using errcode = 'serialization_failure', hint = 'The statement had no effect. Retry the transaction.';
        elsif clock_timestamp() >= deadline then
            raise exception 'canceling statement due to lock timeout' using errcode = 'lock_not_available',
                detail = format('DDL on another node is changing table "%s".', table_name);
        else
            perform pg_sleep(0.01);
        end if;
    end loop;
end
$await$;

create or replace function synapsedb.await_barrier() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $await$
begin
    if strpos(coalesce(current_setting('synapsedb.lifted_barriers', true), ''), '<' || tg_argv[0] || '>') = 0 then
        perform synapsedb.wait_until_lifted(tg_argv[0], tg_table_name);
    end if;
    return case tg_op when 'DELETE' then old else new end;
end
$await$;

-- Whether a table has the triggers of a barrier, regardless of the transaction's snapshot.
create or replace function synapsedb.has_barrier(relation regclass, id text) returns boolean language plpgsql
set search_path = pg_catalog, pg_temp as $has$
begin
    return pg_get_object_address('trigger',
        (pg_identify_object_as_address('pg_class'::regclass, relation, 0)).object_names || ('synapsedb_drain_' || id), '{}') is not null;
exception when undefined_object then
    return false;
end
$has$;

-- Waits like a writer, for a transaction that has locked rows of a table.
create or replace function synapsedb.await_barriers(relation regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $barriers$
begin
    -- This test is cheaper, but a kept snapshot may not show the triggers.
    if current_setting('transaction_isolation') = 'read committed'
        and not exists (select from pg_trigger where tgrelid = relation and starts_with(tgname, 'synapsedb_drain_'))
    then
        return;
    end if;
    perform synapsedb.wait_until_lifted(id, relname) from synapsedb.agent_sessions(), split_part(name, ' ', -1) id, pg_class
    where oid = relation and case when starts_with(name, 'synapsedb barrier ') then synapsedb.has_barrier(relation, id) end;
end
$barriers$;

-- Returns once the table's open writers have finished. In a database with distributed tables, so must the holders of its row locks,
-- because the draining transaction writes without locking rows on their owners. The triggers are internal, so that dumps omit them.
create or replace function synapsedb.raise_barrier(id text, schema_name text, table_name text, timeout_ms integer) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $raise$
declare
    relation constant regclass := to_regclass(format('%I.%I', schema_name, table_name));
    names constant name[] := array['synapsedb_drain_' || id, 'synapsedb_drain_truncate_' || id, 'synapsedb_drain_update_' || id];
begin
    if not exists (select from pg_class where oid = relation and relkind = 'r')
        or exists (select from pg_trigger where tgrelid = relation and tgname = names[1])
    then
        return;
    elsif exists (select from synapsedb.pending_ddl p
        where (p.schema_name, p.table_name) = (raise_barrier.schema_name, raise_barrier.table_name))
    then
        -- The table's rows would queue behind the request for as long as the build runs.
        raise exception 'an index of table % is being built', relation using errcode = 'object_in_use';
    end if;
    perform set_config('lock_timeout', timeout_ms::text, true);
    if exists (select from synapsedb.distribution) then
        execute format('lock table only %s in exclusive mode', relation);
    end if;
    -- The mere existence of a BEFORE UPDATE row trigger would make this node recompute all generated columns.
    execute format('create trigger %2$I before insert or delete on %1$s for each row '
        'execute function synapsedb.await_barrier(%4$L); '
        'create trigger %5$I after update on %1$s for each row execute function synapsedb.await_barrier(%4$L); '
        'create trigger %3$I before truncate on %1$s execute function synapsedb.await_barrier(%4$L)',
        relation, names[1], names[2], id, names[3]);
    perform synapsedb.update_trigger(oid, is_internal => true)
        from pg_trigger where tgrelid = relation and tgname = any (names);
end
$raise$;

-- The triggers of the barriers that have been lifted.
create or replace function synapsedb.lifted_barriers() returns table (relation regclass, trigger_name name)
language sql set search_path = pg_catalog, pg_temp as $lifted$
    select t.tgrelid, t.tgname from pg_depend d join pg_trigger t on t.oid = d.objid
    where (d.classid, d.refclassid, d.refobjid)
            = ('pg_trigger'::regclass, 'pg_proc'::regclass, 'synapsedb.await_barrier()'::regprocedure)
        and 'synapsedb barrier ' || split_part(t.tgname, '_', -1) not in (select name from synapsedb.agent_sessions())
$lifted$;

-- Dropping a trigger takes an exclusive lock, behind which the table's users must not queue for long.
create or replace function synapsedb.drop_barrier_triggers(relation regclass, names name[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp set lock_timeout = '20ms' as $drop$
declare
    found name;
begin
    for found in select tgname from pg_trigger where tgrelid = relation and tgname = any (names) loop
        execute format('drop trigger if exists %I on %s', found, relation);
    end loop;
end
$drop$;

revoke all on function synapsedb.blocks_agent(), synapsedb.await_barrier(), synapsedb.raise_barrier(text, text, text, integer),
    synapsedb.wait_until_lifted(text, name), synapsedb.await_barriers(regclass), synapsedb.has_barrier(regclass, text),
    synapsedb.lifted_barriers(), synapsedb.drop_barrier_triggers(regclass, name[]) from public;
