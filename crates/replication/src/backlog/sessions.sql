-- The agent's sessions that have a backlog: the name and value of a counter, and a description.
select 'decoding ' || application_name, (sent_lsn - '0/0')::bigint,
    format('%s of WAL to decode', pg_size_pretty(pg_current_wal_flush_lsn() - sent_lsn))
from pg_stat_replication
where usename = current_user and starts_with(application_name, 'synapsedb publisher')
    and pg_current_wal_flush_lsn() - sent_lsn > 1024 * 1024
union all
-- A table rewrite has no counter. A long statement advances whenever its process is found not to be waiting.
select format('statement %s %s', pid, query_start), case when wait_event is null then seconds else 0 end,
    format('a statement of "%s" has run for %s s', application_name, seconds)
from pg_stat_activity, lateral (select extract(epoch from now() - query_start)::bigint) running (seconds)
where usename = current_user and application_name ~ '^synapsedb (apply|index build)' and state = 'active'
    and seconds >= 10
