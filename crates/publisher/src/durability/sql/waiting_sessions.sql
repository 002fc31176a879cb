-- The number of sessions that wait for other nodes, and the standby they wait for. Runs often, so it scans the sessions
-- only once.
select count(*), pg_catalog.current_setting('synchronous_standby_names')
from pg_catalog.pg_stat_activity where wait_event = 'SyncRep'
    and (datname = pg_catalog.current_database() or synapsedb.is_main_database())
