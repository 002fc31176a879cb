-- The identifiers and names of the additional databases that this server replicates.
select r.id, d.datname::text from synapsedb.database r join pg_catalog.pg_database d using (oid)
where r.phase = 'replicated' and d.datconnlimit <> -2 order by 1
