-- Terminates those of the backends $1 that have been idle in a transaction for $2 seconds, and returns their number.
with idle as materialized (
    select pid from pg_catalog.pg_stat_activity
    where pid = any ($1::bigint[]) and state like 'idle in transaction%' and wait_event = 'ClientRead'
        and state_change < pg_catalog.clock_timestamp() - pg_catalog.make_interval(secs => $2)
)
select pg_catalog.count(*) from idle where synapsedb.abort_backend(pid)
