-- The statement that allows connections to the database with OID $1, if it still refuses them.
select pg_catalog.format('alter database %I allow_connections true', datname)
from pg_catalog.pg_database where oid = $1 and not datallowconn
