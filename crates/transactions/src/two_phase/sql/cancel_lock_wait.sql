-- Cancels the statement of lock session $1 if it waits for a lock.
select pg_catalog.pg_cancel_backend(pid) from pg_catalog.pg_stat_activity
where pid = $1::bigint and application_name = 'synapsedb locks' and usename = current_user and wait_event_type = 'Lock'
