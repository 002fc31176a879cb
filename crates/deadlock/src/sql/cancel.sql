-- Cancels the statement of the client's backend $1, if its transaction started at $2 and it is still in the lock wait
-- that started at $3, both in microseconds since the Unix epoch. A wait of DDL counts from the start of its statement.
-- Otherwise there is no row.
select pg_catalog.pg_cancel_backend(a.pid)
from pg_catalog.pg_stat_activity a
where a.pid::oid = $1 and a.backend_type = 'client backend' and a.usename <> current_user
    and (extract(epoch from a.xact_start) * 1000000)::bigint = $2
    and ((extract(epoch from a.query_start) * 1000000)::bigint = $3 and a.state = 'active' or exists (
        select from pg_catalog.pg_locks l join pg_catalog.pg_stat_activity member using (pid)
        where not l.granted and coalesce(member.leader_pid, member.pid) = a.pid
            and (extract(epoch from l.waitstart) * 1000000)::bigint = $3))
