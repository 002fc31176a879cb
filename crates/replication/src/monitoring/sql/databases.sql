-- The replicated databases, and whether they allow connections. A connection limit of -2 marks an interrupted DROP DATABASE.
select datname::text, datallowconn from pg_catalog.pg_database
where datconnlimit <> -2
    and oid in (select datoid from pg_catalog.pg_replication_slots where slot_name like 'synapsedb\_%')
