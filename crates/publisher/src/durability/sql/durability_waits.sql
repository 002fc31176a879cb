-- The sessions that wait for other nodes, whether they block an apply worker, and the running transactions.
with recursive activity as materialized (
    select pid, application_name, wait_event_type, wait_event, backend_xid from pg_catalog.pg_stat_activity
), waiting as (
    select pid from activity where wait_event = 'SyncRep'
), chain (pid) as (
    select b.pid from activity a, unnest(pg_catalog.pg_blocking_pids(a.pid)) b (pid)
    where a.application_name like 'synapsedb apply %' and a.wait_event_type = 'Lock' and exists (select from waiting)
    union
    select b.pid from chain, unnest(pg_catalog.pg_blocking_pids(chain.pid)) b (pid)
)
select (select count(*) from waiting),
    exists (select from chain join waiting using (pid)),
    array(select backend_xid::text from activity where backend_xid is not null)
