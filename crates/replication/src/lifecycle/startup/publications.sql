-- pg_upgrade changes the OIDs of publications.
update synapsedb.all_tables_publication set publication = p.oid from pg_catalog.pg_publication p
    where name = pubname and publication <> p.oid;
select synapsedb.maintain_publications()
