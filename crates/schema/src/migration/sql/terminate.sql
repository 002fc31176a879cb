-- Terminates the session that may write the history, and waits for it to exit. Returns a row if there was one.
select pg_catalog.pg_terminate_backend(a.pid, 5000)
from pg_catalog.pg_stat_activity a join synapsedb.migration_session s using (pid, backend_start)
