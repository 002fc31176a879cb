-- The IDs of the transactions, including prepared ones, that have checked the ownership of one of the shards $1, or of all shards.
with locks as materialized (select * from pg_locks)
select coalesce(array_agg(distinct transactionid::text), '{}') from locks
where locktype = 'transactionid' and mode = 'ExclusiveLock' and virtualtransaction in (
    select virtualtransaction from locks
    where locktype = 'advisory' and classid = 1398361604 and (objid = 64 or $1::bigint >> objid::integer & 1 = 1)
        and database = (select oid from pg_database where datname = current_database()))
