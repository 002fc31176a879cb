-- The backends in $1 that wait for a lock. The subquery hides the size of the array, so that one plan serves all calls.
select backend from pg_catalog.unnest((select $1::bigint[])) backend
where pg_catalog.cardinality(pg_catalog.pg_blocking_pids(backend::integer)) > 0
