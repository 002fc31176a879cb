-- Whether a client is connected to the database with OID $1.
select exists (select from pg_catalog.pg_stat_activity where datid = $1 and backend_type = 'client backend'
    and not (usename = current_user and application_name like 'synapsedb %'))
