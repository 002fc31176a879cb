-- The backend for process ID $1, which is evaluated once; null if it is the agent's. $2 is the ID of the router's client.
(pg_catalog.to_jsonb(pg_catalog.array_replace(array[$1]::integer[], $2, pg_catalog.pg_backend_pid())::pg_catalog.text[])
    operator(pg_catalog.-) array(select a.pid::pg_catalog.text
        from pg_catalog.pg_stat_activity a join pg_catalog.pg_user u using (usesysid)
        where u.usesuper and a.application_name operator(pg_catalog.~) '^synapsedb($|[ :])'
            and a.application_name operator(pg_catalog.<>) 'synapsedb: LISTEN')
    operator(pg_catalog.->>) 0)::integer
