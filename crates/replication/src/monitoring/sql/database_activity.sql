-- For each database, a value that changes when a user's session is active there, or has started and ended.
select d.datname::text, pg_catalog.concat_ws(' ', pg_catalog.pg_stat_get_db_sessions(d.oid), a.sessions, a.active_at)
from pg_catalog.pg_database d
left join (
    select datid, count(*) as sessions, max(case when state = 'idle' then state_change else pg_catalog.now() end) as active_at
    from pg_catalog.pg_stat_get_activity(null)
    where backend_type not in ('walsender', 'autovacuum worker')
        and not (application_name like 'synapsedb %' and pg_catalog.pg_get_userbyid(usesysid) = session_user)
    group by datid) a on a.datid = d.oid
