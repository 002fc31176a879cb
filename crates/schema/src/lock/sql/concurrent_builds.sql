-- The clients that run CREATE INDEX CONCURRENTLY. It commits several times, and thereby releases synapsedb.ddl_lock.
select p.pid::oid
from pg_catalog.pg_stat_progress_create_index p join pg_catalog.pg_stat_activity a using (pid)
where p.command = 'CREATE INDEX CONCURRENTLY' and p.datname = pg_catalog.current_database()
    and a.application_name <> 'synapsedb index build'
