-- DETACH PARTITION ... CONCURRENTLY adds a check constraint that replaces the partition constraint. The other nodes detach without
-- CONCURRENTLY, which adds none, so the constraint is replicated separately.

-- Event triggers report only the parent, so this covers the check constraints of every table that this transaction has locked and
-- altered and that is not a partition. A node adds only the constraints that it lacks. Like PostgreSQL, it does not scan the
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
        where l.pid = pg_backend_pid() and l.locktype = 'relation' and l.mode = 'AccessExclusiveLock'
            and not c.relispartition and c.relpersistence <> 't' and synapsedb.is_own_xid(c.xmin)
            and o.contype = 'c' and o.conislocal and o.convalidated
        order by o.oid
    loop
        perform synapsedb.tell_statement('ALTER TABLE', format('do %L', format(
            'begin if not exists (select from pg_constraint where (conrelid, conname) = (%L::regclass, %L)) then execute %L; end if; end',
            k.relation, k.conname, format('alter table %s add constraint %I %s not valid', k.relation, k.conname, k.definition))),
            k.owner);
        perform synapsedb.tell_statement('ALTER TABLE', format(
            'update pg_constraint set convalidated = true where contype = ''c'' and conname = %2$L and not convalidated
                and conrelid = any (%1$L::regclass || array(select relid from pg_partition_tree(%1$L)))', k.relation, k.conname),
            current_user);
    end loop;
end
$publish$;
revoke all on function synapsedb.publish_detach_constraints() from public;
