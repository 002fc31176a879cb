-- Shows whether the lease is held ($1). If the agent freezes, the server ends the session.
select pg_catalog.set_config('application_name', case when $1 then 'synapsedb lease held' else 'synapsedb lease awaited' end, false),
    pg_catalog.set_config('idle_session_timeout', '5s', false)
