-- When the running statement of backend $1 started, if that is $2 or the statement builds an index concurrently.
select query_start::text from pg_catalog.pg_stat_activity
where pid::oid = $1 and state = 'active' and (query_start::text = $2 or $2 is null and pid in (
    select pid from pg_catalog.pg_stat_progress_create_index where command = 'CREATE INDEX CONCURRENTLY'))
