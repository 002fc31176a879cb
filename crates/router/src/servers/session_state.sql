-- The state of the session. A setting is privileged if the role of a new connection could not restore it.
select case
        when source operator(pg_catalog.<>) 'session' or context operator(pg_catalog.=) 'user' then source
        when pg_catalog.has_parameter_privilege({initial_user}, name, 'set') then source
        else 'privileged'
    end as kind, name, setting
from pg_catalog.pg_settings
where source operator(pg_catalog.=) any ('{client,session}')
    and name operator(pg_catalog.<>) all ('{transaction_isolation,transaction_read_only,transaction_deferrable}')
union all
select 'session', 'role', pg_catalog.current_setting('role')
where pg_catalog.current_setting('role') operator(pg_catalog.<>) {initial_role}
    or session_user operator(pg_catalog.<>) {user}
union all
select 'user', null, session_user::pg_catalog.text
union all
select 'pin', null, 'temporary tables'
where exists (
    select
    from pg_catalog.pg_depend
    where refclassid operator(pg_catalog.=) 'pg_catalog.pg_namespace'::pg_catalog.regclass::pg_catalog.oid
        and refobjid operator(pg_catalog.=) pg_catalog.pg_my_temp_schema()
)
union all
select 'pin', null, 'pg_temp as the current schema'
where {is_in_temporary_schema}
union all
select 'pin', null, 'temporary replication slots'
from pg_catalog.pg_get_replication_slots()
where temporary and active_pid operator(pg_catalog.=) pg_catalog.pg_backend_pid()
union all
select 'pin', null, 'advisory locks'
where exists (
    select
    from pg_catalog.pg_locks
    where locktype operator(pg_catalog.=) 'advisory' and pid operator(pg_catalog.=) pg_catalog.pg_backend_pid()
)
union all
select 'pin', null, 'cursors WITH HOLD'
where exists (select from pg_catalog.pg_cursors where is_holdable)
union all
select 'channel', channel, ''
from pg_catalog.pg_listening_channels() as channel
union all
select 'pin', null, 'prepared statements by PREPARE'
where exists (select from pg_catalog.pg_prepared_statements where from_sql)
union all
select 'prepared', null, pg_catalog.count(*)::pg_catalog.text from pg_catalog.pg_prepared_statements where not from_sql
