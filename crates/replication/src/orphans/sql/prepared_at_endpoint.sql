-- The xid and the GID of each prepared transaction that holds the lock of the router's prepare_marker.sql, and whether
-- the agent's role owns it.
with locks as materialized (select * from pg_catalog.pg_locks where pid is null)
select prepared.transaction::text, prepared.gid, coalesce(prepared.owner = current_user, false)
from pg_catalog.pg_prepared_xacts prepared
join locks own on own.transactionid = prepared.transaction
join locks marker on marker.virtualtransaction = own.virtualtransaction
where prepared.database = pg_catalog.current_database() and marker.locktype = 'advisory'
    and (marker.classid, marker.objid, marker.objsubid) = (1937337953, 1886545264, 2)
