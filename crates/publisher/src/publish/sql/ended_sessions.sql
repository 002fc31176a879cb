-- Of the given endpoint ranges (process ID, start time), the process IDs whose session has ended or has long been idle.
select b.pid
from rows from (pg_catalog.unnest($1::pg_catalog.int4[]), pg_catalog.unnest($2::pg_catalog.float8[])) as b (pid, opened)
where not exists (
    select
    from pg_catalog.pg_stat_activity as a
    where a.pid = b.pid
        and a.backend_start <= pg_catalog.to_timestamp(b.opened)
        and (a.state is distinct from 'idle' or a.state_change > pg_catalog.now() - interval '1 minute')
)
