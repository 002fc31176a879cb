-- Terminates the agent's sessions in the database with OID $1, or all sessions if $2. One row for each that still exists.
select pg_catalog.pg_terminate_backend(pid) from pg_catalog.pg_stat_activity
where datid = $1 and ($2 or usename = current_user and application_name like 'synapsedb %' and application_name <> 'synapsedb part')
