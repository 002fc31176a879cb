-- Each limit that two-phase commit depends on: the setting, its value, the least value that suffices, and the value to
-- recommend. $1 is the minimum for prepared transactions, and $2 the recommended number per connection. The temporary
-- slot, its WAL sender and the origin count once, whether or not they exist at the moment.
with own_temporary_slots as (
    select active_pid from pg_catalog.pg_replication_slots where temporary and slot_name like 'synapsedb\_%'),
needs (name, needed, recommended) as (
    select 'max_prepared_transactions', $1::bigint,
        least($2::bigint * pg_catalog.current_setting('max_connections')::bigint, 262143)
    union all
    select 'max_replication_slots',
        pg_catalog.count(*) - (select pg_catalog.count(*) from own_temporary_slots) + 1, null
    from pg_catalog.pg_replication_slots
    union all
    select 'max_wal_senders', pg_catalog.count(*) + 1, null
    from pg_catalog.pg_stat_replication r
    where not exists (select from own_temporary_slots s where s.active_pid = r.pid)
    union all
    -- Before PostgreSQL 18, max_replication_slots also limits the replication origins.
    select case when pg_catalog.current_setting('server_version_num')::int >= 180000
            then 'max_active_replication_origins' else 'max_replication_slots' end,
        pg_catalog.count(*) + 1, null
    from pg_catalog.pg_replication_origin where roname not like 'synapsedb\_global%')
select name, pg_catalog.current_setting(name)::bigint, pg_catalog.max(needed),
    greatest(pg_catalog.max(needed), pg_catalog.max(coalesce(recommended, 2 * needed)))
from needs group by name order by name
