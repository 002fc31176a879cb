-- Catalog writes for internal triggers, which dumps omit and which no command can create. Callers of the first three
-- functions must lock the table and invalidate its cached triggers. Cached plans must not scan a catalog that has grown.

-- CREATE TRIGGER would also block the table's writers, and sharding adds triggers to all tables in one transaction.
create or replace function synapsedb.insert_trigger(relation oid, name name, function regproc, type integer,
    mode "char", arguments text[], columns int2vector) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $insert$
begin
    with created as (
        insert into pg_trigger (oid, tgrelid, tgparentid, tgname, tgfoid, tgtype, tgenabled, tgisinternal, tgconstrrelid,
            tgconstrindid, tgconstraint, tgdeferrable, tginitdeferred, tgnargs, tgattr, tgargs)
        select pg_nextoid('pg_trigger', 'oid', 'pg_trigger_oid_index'), relation, 0, name, function, type, mode, true, 0,
            0, 0, false, false, cardinality(arguments), columns,
            coalesce(string_agg(convert_to(argument, getdatabaseencoding()) || decode('00', 'hex'), ''), '')
        from unnest(arguments) argument returning oid)
    insert into pg_depend
    select 'pg_trigger'::regclass, oid, 0, class, object, 0, kind from created,
        (values ('pg_class'::regclass, relation, 'a'::"char"), ('pg_proc', function::oid, 'n')) d (class, object, kind);
end
$insert$;

-- No command changes whether a trigger is internal, or the firing mode of a view's trigger.
create or replace function synapsedb.update_trigger(id oid, is_internal boolean default null,
    mode "char" default null) returns void
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $update$
begin
    update pg_trigger set tgisinternal = coalesce(is_internal, tgisinternal), tgenabled = coalesce(mode, tgenabled)
    where oid = id;
end
$update$;

-- DROP TRIGGER would block the table's readers.
create or replace function synapsedb.delete_trigger(id oid) returns void
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $delete$
begin
    delete from pg_depend where (classid, objid) = ('pg_trigger'::regclass, id);
    delete from pg_trigger where oid = id;
end
$delete$;

-- Creates or replaces an internal trigger, or removes it if `function` is null.
create or replace function synapsedb.put_internal_trigger(relation regclass, name name, function regproc, type integer) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $put$
declare
    existing record;
begin
    select oid, tgfoid, tgenabled into existing from pg_trigger where (tgrelid, tgname) = (relation, name);
    if existing.tgfoid is not distinct from function::oid and coalesce(existing.tgenabled, 'O') = 'O' then
        return;
    end if;
    execute format('lock table only %s in share update exclusive mode', relation);
    perform synapsedb.delete_trigger(existing.oid);
    perform synapsedb.insert_trigger(relation, name, function, type, 'O', '{}', '') where function is not null;
    -- This also invalidates the cached triggers.
    perform synapsedb.override_relation(relation, has_triggers => true);
end
$put$;

revoke all on function synapsedb.insert_trigger(oid, name, regproc, integer, "char", text[], int2vector),
    synapsedb.update_trigger(oid, boolean, "char"), synapsedb.delete_trigger(oid),
    synapsedb.put_internal_trigger(regclass, name, regproc, integer) from public;
