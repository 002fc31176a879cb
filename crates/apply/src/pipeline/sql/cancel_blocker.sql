-- Cancels the statement of process $1, or terminates the process if $3, provided that its transaction is still the one of $2.
select case when $3::boolean then synapsedb.abort_backend(pid) else pg_catalog.pg_cancel_backend(pid) end
from pg_catalog.pg_stat_activity
where pid = $1::integer and xact_start::text = $2::text and wait_event is distinct from 'SyncRep'
