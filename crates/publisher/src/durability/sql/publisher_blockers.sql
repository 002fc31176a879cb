-- The sessions that wait for other nodes while a WAL sender whose name starts with $1, or the agent's session $2, waits for one of
-- their locks. The view pg_stat_activity would read shared catalogs, which may be locked.
with recursive chain (pid) as (
    select pid from pg_stat_get_activity(null)
    where wait_event_type = 'Lock' and (backend_type = 'walsender' and starts_with(application_name, $1)
        or application_name = $2 and usesysid = (select usesysid from pg_stat_get_activity(pg_backend_pid())))
    union
    -- A long wait for a catalog may be that of the publisher's queries, or of its login.
    select pid from pg_lock_status() where relation < 16384 and waitstart < now() - interval '3 s'
        and exists (select from pg_stat_get_activity(null) where wait_event = 'SyncRep')
    union
    select b.pid from chain, unnest(pg_blocking_pids(chain.pid)) b (pid)
)
select a.pid, backend_xid::text::oid from chain, pg_stat_get_activity(chain.pid) a where wait_event = 'SyncRep'
