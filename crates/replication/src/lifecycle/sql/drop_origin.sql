-- Drops the replication origins of a former incarnation ($1 and those of its workers). They are kept while they record
-- the applied position, that is, while those of the current incarnation ($2, or empty) have not reached it.
select pg_catalog.pg_replication_origin_drop(o.roname)
from pg_catalog.pg_replication_origin o
cross join (
    select pg_catalog.max(s.remote_lsn) filter (where s.external_id = $1 or pg_catalog.starts_with(s.external_id, $1 || '_w')),
        pg_catalog.max(s.remote_lsn) filter (where s.external_id = $2 or pg_catalog.starts_with(s.external_id, $2 || '_w'))
    from pg_catalog.pg_replication_origin_status s
) furthest (ended, now)
where (o.roname = $1 or pg_catalog.starts_with(o.roname, $1 || '_w'))
    and ($2 = '' or furthest.ended is null or furthest.ended <= furthest.now)
