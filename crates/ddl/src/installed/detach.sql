-- DETACH PARTITION ... CONCURRENTLY has two transactions. The first marks the partition as pending, which hides it from queries, and
-- adds a check constraint that replaces the partition constraint. It fires no event trigger, and its effects remain if the statement
-- is interrupted, so they are replicated separately. For the second, the other nodes detach without CONCURRENTLY.

-- Event triggers report only the parent, so this covers the check constraints of every table that this transaction has locked and
-- altered and that is detached or pending. A node adds only the constraints that it lacks. Like PostgreSQL, it does not scan the
-- table: the rows have satisfied the partition constraint.
create or replace function synapsedb.publish_detach_constraints() returns void language plpgsql
set search_path = pg_catalog, pg_temp set datestyle = iso set intervalstyle = postgres set extra_float_digits = 3
set bytea_output = hex set lc_monetary = 'C' set standard_conforming_strings = on as $publish$
declare
    k record;
begin
    for k in
        select c.oid::regclass as relation, pg_get_userbyid(c.relowner) as owner, o.conname, pg_get_constraintdef(o.oid) as definition
        from pg_locks l
        join pg_class c on c.oid = l.relation
        join pg_constraint o on o.conrelid = c.oid
        where l.pid = pg_backend_pid() and l.locktype = 'relation' and case
                when c.relispartition then l.mode = 'ShareUpdateExclusiveLock'
                    and exists (select from pg_inherits where inhrelid = c.oid and inhdetachpending)
                else l.mode = 'AccessExclusiveLock' end
            and c.relpersistence <> 't' and synapsedb.is_own_xid(c.xmin)
            and o.contype = 'c' and o.conislocal and o.convalidated
        order by o.oid
    loop
        perform synapsedb.tell_statement('ALTER TABLE', format('do %L', format(
            'begin if not exists (select from pg_constraint where (conrelid, conname) = (%L::regclass, %L)) then execute %L; end if; end',
            k.relation, k.conname, format('alter table %s add constraint %I %s not valid', k.relation, k.conname, k.definition))),
            k.owner);
        perform synapsedb.tell_statement('ALTER TABLE', synapsedb.validation_statement(k.relation, k.conname), current_user);
    end loop;
end
$publish$;

-- Has the other nodes mark the partition of `parent` that is pending here, and no other. The mark is removed before they
-- detach, because FINALIZE would wait for every older snapshot.
create or replace function synapsedb.publish_pending_detach(parent regclass) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $pending$
begin
    perform synapsedb.tell_statement('ALTER TABLE', synapsedb.pending_detach_statement(parent), current_user)
    from pg_class where oid = parent and relkind = 'p';
end
$pending$;

-- A row in this table defers a trigger to the commit of the first transaction.
create unlogged table if not exists synapsedb.started_detach ();

create or replace function synapsedb.watch_detach() returns void
language sql set search_path = pg_catalog, pg_temp set session_replication_role = origin
as 'insert into synapsedb.started_detach default values';

create or replace function synapsedb.capture_started_detach() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $capture$
declare
    parent oid;
begin
    delete from synapsedb.started_detach;
    select i.inhparent into parent from pg_inherits i join pg_class c on c.oid = i.inhparent
        where i.inhdetachpending and i.xmin = pg_current_xact_id()::xid and c.relpersistence <> 't';
    if found then
        -- A pending partition cannot be altered.
        perform synapsedb.publish_detach_constraints();
        perform synapsedb.publish_pending_detach(parent);
    end if;
    return null;
end
$capture$;

do $trigger$
begin
    if not exists (select from pg_catalog.pg_trigger where tgrelid = 'synapsedb.started_detach'::pg_catalog.regclass) then
        create constraint trigger capture_started_detach after insert on synapsedb.started_detach initially deferred
            for each row execute function synapsedb.capture_started_detach();
    end if;
end
$trigger$;
revoke all on function synapsedb.publish_detach_constraints(), synapsedb.publish_pending_detach(regclass), synapsedb.watch_detach(),
    synapsedb.capture_started_detach() from public;
