-- Returns a row if an agent has installed its schema in this database.
select from pg_catalog.pg_namespace where nspname = 'pg_synapsedb'
