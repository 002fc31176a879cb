-- Returns a row if a session holds or awaits a lock that can block logins.
select relation from pg_catalog.pg_lock_status() where mode = 'AccessExclusiveLock' and relation < 16384 limit 1
