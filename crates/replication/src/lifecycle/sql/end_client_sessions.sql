-- Terminates the sessions of all roles but the agent's, and waits up to a second for each that is in a commit wait.
select pg_catalog.pg_terminate_backend(pid, case wait_event when 'SyncRep' then 1000 else 0 end)
from pg_catalog.pg_stat_activity
where backend_type = 'client backend' and usename <> current_user
