-- Prepares the queries for the clients' locks and sleeping backends. The first key of the clients' locks is 4242.
prepare advisory_locks as
    select 'advisory lock', objid, mode from pg_locks where locktype = 'advisory' and classid = 4242;
prepare advisory_locks_of(int) as select objid from pg_locks where locktype = 'advisory' and pid = $1;
prepare sleepers as
    select 'sleeping' from pg_stat_activity where wait_event = 'PgSleep' and usename ^@ 'differential_';
prepare cancel_sleepers as
    select pg_cancel_backend(pid) from pg_stat_activity where wait_event = 'PgSleep' and usename ^@ 'differential_'
