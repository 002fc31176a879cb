-- The prepared transactions of all databases, oldest first: GID, owner, database and age in milliseconds.
select gid, coalesce(owner::text, ''), coalesce(database::text, ''),
    greatest(0, extract(epoch from pg_catalog.clock_timestamp() - prepared) * 1000)::bigint
from pg_catalog.pg_prepared_xacts
order by prepared
