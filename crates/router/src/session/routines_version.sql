-- A value that changes with the user-defined routines of this server, and with the objects that depend on them.
select pg_catalog.concat(pg_catalog.count(*), ':', pg_catalog.sum(pg_catalog.hashtext(version)))
from (
    select pg_catalog.concat(xmin, ctid) from pg_catalog.pg_proc where oid operator(pg_catalog.>=) 16384::pg_catalog.oid
    union all
    select pg_catalog.concat(xmin, ctid) from pg_catalog.pg_depend
    where refclassid operator(pg_catalog.=) 'pg_catalog.pg_proc'::pg_catalog.regclass
        and refobjid operator(pg_catalog.>=) 16384::pg_catalog.oid
) as found (version)
