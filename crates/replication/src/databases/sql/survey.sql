-- The databases of this server, and those that have been dropped since they were recorded. `is_fixed` marks those that cannot
-- become additional databases.
select oid, r.id, r.phase, case when d.datconnlimit <> -2 then d.datname::text end as name, r.name as recorded_name,
    (d.datname in ('postgres', 'template0', 'template1', pg_catalog.current_database())) is true as is_fixed,
    d.datallowconn is false as refuses_connections, r.is_reopened is true as is_reopened
from pg_catalog.pg_database d full join synapsedb.database r using (oid)
where oid >= 16384
