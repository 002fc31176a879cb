-- Returns a row while one of the transactions $1 is in progress.
select from pg_locks where locktype = 'transactionid' and mode = 'ExclusiveLock' and transactionid::text = any ($1) limit 1
