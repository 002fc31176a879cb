-- A row for each client's transaction that is older than $1 seconds.
select from pg_stat_activity
where datname = current_database() and backend_type = 'client backend' and xact_start < now() - make_interval(secs => $1)
    and (usename <> session_user or application_name not like 'synapsedb %')
