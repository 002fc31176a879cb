-- The values of the parameters that ALTER ROLE and ALTER DATABASE have set for this session and that a startup packet
-- may set, as JSON in hexadecimal. The scope of commits must not depend on the age of a session.
select pg_catalog.encode(pg_catalog.convert_to(coalesce(pg_catalog.jsonb_object_agg(
    coalesce(p.name, d.name),
    case when d.name operator(pg_catalog.=) 'role' then pg_catalog.current_setting('role')
        else coalesce(p.setting, d.value) end
    order by setrole, setdatabase)::pg_catalog.text, '{}'), pg_catalog.getdatabaseencoding()), 'hex')
from pg_catalog.pg_db_role_setting
cross join pg_catalog.unnest(setconfig) entry
cross join lateral (
    select pg_catalog.lower(pg_catalog.split_part(entry, '=', 1)), pg_catalog.regexp_replace(entry, '^[^=]*=', '')
) d (name, value)
left join pg_catalog.pg_settings p on pg_catalog.lower(p.name) operator(pg_catalog.=) d.name
where setrole operator(pg_catalog.=) any (array[0,
        pg_catalog.quote_ident(session_user)::pg_catalog.regrole::pg_catalog.oid])
    and setdatabase operator(pg_catalog.=) any (array[0, (
        select oid from pg_catalog.pg_database where datname operator(pg_catalog.=) pg_catalog.current_database())])
    and d.name operator(pg_catalog.!~) '^(synapsedb[.]|transaction_(isolation|read_only|deferrable))'
    and case
        when p.context operator(pg_catalog.=) 'superuser'
            then pg_catalog.has_parameter_privilege(session_user, p.name, 'set')
        when p.context is not null then p.context operator(pg_catalog.=) 'user'
        else d.name operator(pg_catalog.~) '^role$|[.]'
            and 'NO_SHOW_ALL' operator(pg_catalog.=) any (pg_catalog.pg_settings_get_flags(d.name))
    end
