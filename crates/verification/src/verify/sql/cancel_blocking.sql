-- Cancels the statements of automatic comparisons that block another session.
select pg_catalog.pg_cancel_backend(pid) from pg_catalog.pg_stat_activity
where application_name = 'synapsedb background verify' and usename = session_user and pid in (
    select pg_catalog.unnest(pg_catalog.pg_blocking_pids(waiter.pid)) from pg_catalog.pg_stat_activity waiter
    where wait_event in ('relation', 'advisory', 'object'))
