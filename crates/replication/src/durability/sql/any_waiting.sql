-- How many sessions wait for other nodes, and for whose reports. Asked often: it looks at the sessions once.
select count(*), pg_catalog.current_setting('synchronous_standby_names')
from pg_catalog.pg_stat_activity where wait_event = 'SyncRep'
