-- Whether the server has a session with this process ID. A session that has exited has ended its transaction
-- permanently.
select 1 from pg_catalog.pg_stat_activity where pid = $1
