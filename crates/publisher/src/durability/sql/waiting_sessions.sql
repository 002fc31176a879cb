-- The number of sessions that wait for other nodes, and the standby they wait for. Runs often, so it avoids
-- pg_stat_activity, which formats all columns of all sessions.
select count(*), pg_catalog.current_setting('synchronous_standby_names')
from pg_catalog.pg_stat_get_backend_idset() id
where pg_catalog.pg_stat_get_backend_wait_event(id) = 'SyncRep'
    and ((select synapsedb.is_main_database()) or pg_catalog.pg_stat_get_backend_dbid(id)
        = (select oid from pg_catalog.pg_database where datname = pg_catalog.current_database()))
