-- The users' databases of this server other than the main one, and those that have been dropped since they were recorded.
select oid, r.id, r.phase, case when d.datconnlimit <> -2 then d.datname::text end as name, r.name as recorded_name
from pg_catalog.pg_database d full join synapsedb.database r using (oid)
where oid >= 16384 and (d.datname in ('postgres', 'template0', 'template1', pg_catalog.current_database())) is not true
