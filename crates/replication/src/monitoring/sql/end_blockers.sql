-- Terminates the clients' sessions whose locks block a session of the agent with an application name like $1.
-- A commit that waits for its quorum is left alone: it ends as soon as the other nodes respond.
select b.pid, synapsedb.abort_backend(b.pid)
from pg_catalog.pg_stat_activity b
where b.usename <> current_user and b.backend_type = 'client backend' and b.wait_event is distinct from 'SyncRep'
    and b.pid in (
        select pg_catalog.unnest(pg_catalog.pg_blocking_pids(a.pid)) from pg_catalog.pg_stat_activity a
        where a.application_name like $1 and a.usename = current_user and a.wait_event_type = 'Lock')
