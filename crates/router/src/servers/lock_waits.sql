-- Those of the given backends that have waited for a lock for some time, but only as many as can be replaced twice
-- while a quarter of the server's connections stay free.
select pid
from pg_locks
where pid = any (array[{pids}]) and not granted and waitstart < clock_timestamp() - interval '{wait_ms} ms'
order by waitstart
limit greatest(0, current_setting('max_connections')::int * 3 / 4 - (select sum(numbackends) from pg_stat_database)) / 2
