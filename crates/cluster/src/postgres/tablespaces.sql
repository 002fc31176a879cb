-- The tablespaces outside the data directory, each as its OID, a space and its location.
select oid || ' ' || location
from pg_catalog.pg_tablespace, pg_catalog.pg_tablespace_location(oid) as location
where location like '/%' order by oid
