-- The clients' backends as JSON, with IDs from $1. As bytes, because each statement has the encoding of its own database.
select pg_catalog.textsend(coalesce(pg_catalog.json_agg(s), '[]')::text) from (
    select $1::bigint + pid as id, pid, 'direct' as endpoint, datname, coalesce(usename, '') as usename, application_name,
        client_addr, nullif(client_port, -1) as client_port, backend_start as session_start, xact_start, query_start, state,
        wait_event_type, wait_event, query
    from pg_catalog.pg_stat_activity
    where backend_type = 'client backend' and datname is not null
        and (usename = current_user and application_name like 'synapsedb%') is not true) s
