-- Terminates the sessions whose commits wait for other nodes in the database with OID $1. These commits are not acknowledged.
select pg_catalog.pg_terminate_backend(pid) from pg_catalog.pg_stat_activity where datid = $1 and wait_event = 'SyncRep'
