-- The databases in which a client has recently run a statement other than VACUUM or ANALYZE.
select distinct datname::text from pg_catalog.pg_stat_activity
where backend_type = 'client backend' and datname is not null and application_name !~ '^synapsedb($|[ :_])'
    and (state = 'active' or state_change > pg_catalog.now() - interval '10 seconds')
    and query !~* '^[[:space:]]*(vacuum|analy[sz]e)'
