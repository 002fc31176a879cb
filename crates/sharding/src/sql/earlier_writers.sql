-- Returns a row while a client's transaction that has written or locked rows is older than $1 seconds.
select from pg_stat_activity
where backend_xid is not null and datname = current_database() and xact_start < clock_timestamp() - make_interval(secs => $1) limit 1
