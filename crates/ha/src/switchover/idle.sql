-- Terminates those of the backends $1 that have been idle in a transaction for $2 seconds, and returns their number.
-- It terminates none while another of the backends has a transaction that is not waiting for a lock.
with writers as materialized (
    select pid, (state like 'idle in transaction%' and wait_event = 'ClientRead'
        and state_change < pg_catalog.clock_timestamp() - pg_catalog.make_interval(secs => $2)) is true as is_idle
    from pg_catalog.pg_stat_activity
    where pid = any ($1::bigint[]) and state <> 'idle' and wait_event_type is distinct from 'Lock'
), blockers as materialized (
    select pid from writers where not exists (select from writers where not is_idle)
)
select pg_catalog.count(*) from blockers where synapsedb.abort_backend(pid)
