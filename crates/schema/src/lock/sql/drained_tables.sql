-- The names of the tables $2 and the tables of the schemas $3, with their partitions and children, that backend $1 may drain:
-- those that its role could lock against writes, and those that it has locked so. Its uncommitted changes are not visible.
with recursive role as materialized (
    select usesysid as oid from pg_catalog.pg_stat_activity where pid::oid = $1
), locked as materialized (
    select relation from pg_catalog.pg_locks
    where pid::oid = $1 and granted and mode in ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
), tree (oid) as (
    select c.oid from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace, role
    where c.oid = any ($2) and (c.oid in (select relation from locked)
            or pg_catalog.pg_has_role(role.oid, c.relowner, 'member')
            or pg_catalog.has_table_privilege(role.oid, c.oid, 'update, delete, truncate, references'))
        or c.relnamespace = any ($3) and pg_catalog.pg_has_role(role.oid, n.nspowner, 'member')
    union
    select i.inhrelid from tree join pg_catalog.pg_inherits i on i.inhparent = tree.oid
)
select n.nspname::text, c.relname::text
from tree join pg_catalog.pg_class c using (oid) join pg_catalog.pg_namespace n on n.oid = c.relnamespace
where c.relkind = 'r' and c.relpersistence = 'p' and n.nspname not in ('pg_catalog', 'synapsedb')
order by 1, 2
