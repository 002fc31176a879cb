-- The login properties of role $1 in database $2. The digests contain no OIDs, so that nodes can be compared.
select case when r.rolvaliduntil < pg_catalog.now() then null else r.rolpassword end as verifier,
       r.rolcanlogin,
       r.rolconnlimit,
       coalesce(d.datallowconn and pg_catalog.has_database_privilege(r.oid, d.oid, 'connect'), false) as may_connect,
       -- The initial settings, and the privileges with which the server has checked them.
       pg_catalog.concat(r.oid, ':', settings.defaults, memberships.grants,
           array(select p::text from pg_catalog.pg_parameter_acl as p order by p.oid)) as defaults,
       r.rolsuper,
       pg_catalog.pg_has_role(r.oid, 'pg_monitor', 'member') as may_monitor,
       coalesce(d.datconnlimit, -1) as datconnlimit,
       (
           select pg_catalog.lower(pg_catalog.split_part(setting, '=', 2))
           from pg_catalog.pg_db_role_setting as s, pg_catalog.unnest(s.setconfig) as setting
           where s.setrole in (0, r.oid) and s.setdatabase in (0, d.oid)
               and pg_catalog.starts_with(pg_catalog.lower(setting), 'synapsedb.commit_scope=')
           order by s.setrole desc, s.setdatabase desc
           limit 1
       ) as commit_scope,
       coalesce(memberships.names, '{}') as memberships,
       row(r.rolsuper, r.rolcreaterole, r.rolcreatedb, r.rolreplication, r.rolbypassrls, memberships.inherited,
           settings.general)::text as role_digest,
       case when d.oid is not null then coalesce(settings.in_database, '') end as database_digest,
       r.oid = 10 or r.rolname = session_user as is_local,
       -- PostgreSQL 17 added this column.
       coalesce((pg_catalog.to_jsonb(d) ->> 'dathasloginevt')::boolean, false) as has_login_trigger,
       (
           select pg_catalog.split_part(setting, '=', 2)
           from pg_catalog.pg_db_role_setting as s, pg_catalog.unnest(s.setconfig) as setting
           where s.setrole in (0, r.oid) and s.setdatabase in (0, d.oid)
               and pg_catalog.starts_with(pg_catalog.lower(setting), 'synapsedb.route=')
           order by s.setrole desc, s.setdatabase desc
           limit 1
       ) as route
from pg_catalog.pg_authid as r
left join pg_catalog.pg_database as d on d.datname = $2
cross join lateral (
    select pg_catalog.string_agg(s::text, ' ' order by s.setdatabase, s.setrole) as defaults,
           pg_catalog.string_agg(s.setconfig::text, ' ' order by s.setrole) filter (where s.setdatabase = 0) as general,
           pg_catalog.string_agg(s.setconfig::text, ' ' order by s.setrole) filter (where s.setdatabase <> 0) as in_database
    from pg_catalog.pg_db_role_setting as s
    where s.setrole in (0, r.oid) and s.setdatabase in (0, d.oid)
) as settings
cross join lateral (
    -- pg_has_role() would make a superuser a member of every role, which pg_hba.conf does not.
    with recursive granted (oid) as (
        select m.roleid from pg_catalog.pg_auth_members as m where m.member = r.oid
        union
        select m.roleid from pg_catalog.pg_auth_members as m join granted on m.member = granted.oid
    )
    select pg_catalog.array_agg(rolname::text order by rolname) as names,
           pg_catalog.array_agg(pg_catalog.pg_has_role(r.oid, granted.oid, 'usage') order by rolname) as inherited,
           array(select m::text from pg_catalog.pg_auth_members as m
               where m.member = any (r.oid || array(table granted)) order by 1) as grants
    from granted, pg_catalog.pg_get_userbyid(granted.oid) as rolname
) as memberships
where r.rolname = $1
