-- The statement that sets ALLOW_CONNECTIONS to $2 for the database with OID $1, and the version of its row.
select pg_catalog.format('alter database %I allow_connections %s', datname, $2::boolean::text), xmin::text, datallowconn
from pg_catalog.pg_database where oid = $1
    -- An outdated survey must not close a database a second time, after an operator has opened it.
    and ($2::boolean or exists (select from synapsedb.database r where r.oid = $1 and r.is_reopened))
