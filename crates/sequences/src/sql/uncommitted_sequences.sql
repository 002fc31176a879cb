-- Whether a transaction may be using a sequence that it has created, and that no other session can read yet.
with locks as materialized (
    select virtualtransaction, relation, mode from pg_catalog.pg_locks
    where locktype = 'relation' and database = (select oid from pg_catalog.pg_database where datname = pg_catalog.current_database()))
select exists (
    select from locks ddl join locks used using (virtualtransaction)
    where ddl.relation = 'synapsedb.ddl_lock'::pg_catalog.regclass and used.mode = 'RowExclusiveLock'
        and not exists (select from pg_catalog.pg_class where oid = used.relation))
