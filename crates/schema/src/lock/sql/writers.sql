-- The backends whose locks on table $1.$2 prevent a barrier.
select distinct pid::oid from pg_catalog.pg_locks
where relation = pg_catalog.to_regclass(pg_catalog.format('%I.%I', $1::text, $2::text))
    and database = (select oid from pg_catalog.pg_database where datname = pg_catalog.current_database())
    and granted and pid is not null and mode <> 'AccessShareLock'
    and (mode <> 'RowShareLock' or exists (select from synapsedb.distribution))
