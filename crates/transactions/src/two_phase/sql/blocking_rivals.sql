-- The backends in $1 that wait for a lock of a prepared transaction, each with its GID.
with locks as materialized (
    select * from pg_catalog.pg_locks
    where (locktype in ('transactionid', 'tuple') or not fastpath and locktype = 'relation')
),
waits as (
    select pid as voter, transactionid, database, relation, mode from locks
    where pid = any ($1::bigint[]) and not granted and locktype <> 'tuple'
    union all
    -- Only the first waiter for a row waits for its holder. The others wait for the first one's tuple lock.
    select w.pid, f.transactionid, null, null, null
    from locks w
    join locks t on t.granted and (t.database, t.relation, t.page, t.tuple) = (w.database, w.relation, w.page, w.tuple)
    join locks f on f.pid = t.pid and not f.granted
    where w.pid = any ($1::bigint[]) and not w.granted and w.locktype = 'tuple'
)
select distinct w.voter::bigint, p.gid
from waits w
join locks h on h.pid is null and (h.transactionid = w.transactionid
    or h.locktype = 'relation' and (h.database, h.relation) = (w.database, w.relation)
        and ('AccessExclusiveLock' in (h.mode, w.mode) or (w.mode, h.mode) = ('ShareLock', 'RowExclusiveLock')))
join locks x on x.pid is null and x.virtualtransaction = h.virtualtransaction
join pg_catalog.pg_prepared_xacts p on p.transaction = x.transactionid
