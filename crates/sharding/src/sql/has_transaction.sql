-- A row if backend $1 is in a transaction that is older than $2 seconds.
select from pg_stat_activity where pid = $1 and xact_start < now() - make_interval(secs => $2)
