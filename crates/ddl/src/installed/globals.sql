-- Replicates the objects that fire no event trigger: roles, memberships, role settings, tablespaces, privileges on the
-- database and on parameters, and users' event triggers. Each node compares its catalogs with the cluster's
-- definitions, publishes its local changes, and applies those of other nodes.

-- The cluster's definitions. Replicated; the last write wins.
create table if not exists synapsedb.global_object (
    kind text not null,
    name text not null,
    definition jsonb not null,
    former_name text,
    primary key (kind, name)
);

-- The local definition and the cluster's definition at their last reconciliation. Not replicated.
create table if not exists synapsedb.global_agreed (
    kind text not null,
    name text not null,
    here jsonb not null,
    cluster jsonb not null,
    object oid,
    primary key (kind, name)
);

create or replace function synapsedb.rights(acl aclitem[]) returns jsonb language sql stable set search_path = pg_catalog, pg_temp as $rights$
    select jsonb_agg(jsonb_build_array(case when grantee <> 0 then pg_get_userbyid(grantee) end, privilege_type, is_grantable)
        order by grantee <> 0, pg_get_userbyid(grantee), privilege_type)
    from aclexplode(acl) where grantee = 0 or pg_get_userbyid(grantee) !~ '^unknown '
$rights$;

-- DROP TABLESPACE removes the directory before it commits. Until then, the recorded location applies; null if there is none.
create or replace function synapsedb.tablespace_location(tablespace_oid oid, tablespace_name text) returns text
language plpgsql stable set search_path = pg_catalog, pg_temp as $location$
begin
    return regexp_replace(pg_tablespace_location(tablespace_oid), '^pg_tblspc/.*', '');
exception when undefined_file then
    return (select a.here ->> 'location' from synapsedb.global_agreed a where (a.kind, a.name) = ('tablespace', tablespace_name));
end
$location$;
revoke all on function synapsedb.tablespace_location(oid, text) from public;

-- The current definitions in the catalogs, except the agent's role and the bootstrap superuser, which are local to each
-- node. An additional database covers only its own properties, settings and event triggers.
create or replace function synapsedb.globals_now()
returns table (kind text, name text, definition jsonb, object oid)
language sql stable set search_path = pg_catalog, pg_temp set datestyle = iso set timezone = utc
set standard_conforming_strings = on as $now$
    with own as (select nspowner as oid from pg_namespace where nspname = 'synapsedb' union select 10
        -- See bypass_role().
        union select oid from pg_authid where rolname ~ '^synapsedb_rls_\d+_\d+$' and rolbypassrls and not rolcanlogin),
    here as (select oid, datname, datdba, datacl, datconnlimit, datistemplate, synapsedb.is_main_database() as is_main
        from pg_database where datname = current_database())
    select 'role', r.rolname::text, jsonb_build_object('super', r.rolsuper, 'inherit', r.rolinherit,
            'createrole', r.rolcreaterole, 'createdb', r.rolcreatedb, 'login', r.rolcanlogin,
            'replication', r.rolreplication, 'bypassrls', r.rolbypassrls, 'connections', r.rolconnlimit,
            'password', r.rolpassword, 'until', r.rolvaliduntil::text, 'comment', shobj_description(r.oid, 'pg_authid')), r.oid
        from pg_authid r where (select is_main from here) and r.rolname !~ '^pg_' and r.oid not in (select oid from own)
    union all
    -- pg_get_userbyid() ignores the snapshot, and would invent a name for a role that was just dropped.
    select 'member', jsonb_build_array(granted.rolname, grantee.rolname)::text,
            jsonb_agg(jsonb_build_array(case when m.grantor not in (select oid from own) then pg_get_userbyid(m.grantor) end,
                m.admin_option, coalesce((to_jsonb(m) ->> 'inherit_option')::boolean, true),
                coalesce((to_jsonb(m) ->> 'set_option')::boolean, true)) order by m.grantor), null
        from pg_auth_members m join pg_authid granted on granted.oid = m.roleid join pg_authid grantee on grantee.oid = m.member
        where (select is_main from here) and m.member not in (select oid from own) and m.roleid not in (select oid from own)
            and grantee.rolname !~ '^pg_'
        group by granted.rolname, grantee.rolname
    union all
    select 'setting', jsonb_build_array(r.rolname, s.setdatabase <> 0)::text,
            to_jsonb(s.setconfig), null
        from pg_db_role_setting s left join pg_authid r on r.oid = s.setrole
        where s.setdatabase in (select 0 from here where is_main union select oid from here) and s.setrole not in (select oid from own)
            and s.setrole in (0, r.oid)
    union all
    -- An additional database can be renamed.
    select 'database', case when d.is_main then d.datname::text else '' end,
        case when d.datistemplate then '{"template": true}' else '{}' end::jsonb || jsonb_build_object('owner', pg_get_userbyid(d.datdba),
            'rights', synapsedb.rights(coalesce(d.datacl, acldefault('d', d.datdba))), 'connections', d.datconnlimit,
            'comment', shobj_description(d.oid, 'pg_database')), null
        from here d
    union all
    select 'tablespace', t.spcname::text, jsonb_build_object('owner', pg_get_userbyid(t.spcowner),
            'rights', synapsedb.rights(coalesce(t.spcacl, acldefault('t', t.spcowner))), 'options', t.spcoptions,
            'location', l.path, 'comment', shobj_description(t.oid, 'pg_tablespace')), t.oid
        from pg_tablespace t, synapsedb.tablespace_location(t.oid, t.spcname::text collate "default") l (path)
        where t.spcname !~ '^pg_' and l.path is not null and (select is_main from here)
    union all
    select 'parameter', p.parname, synapsedb.rights(p.paracl), null from pg_parameter_acl p where (select is_main from here)
    union all
    select 'event trigger', e.evtname::text, jsonb_build_object('event', e.evtevent, 'function', e.evtfoid::regproc::text,
            'tags', e.evttags, 'enabled', e.evtenabled, 'owner', pg_get_userbyid(e.evtowner),
            'comment', obj_description(e.oid, 'pg_event_trigger')), null
        from pg_event_trigger e
        where e.evtname !~ '^!?synapsedb_' and not exists (
            select from pg_depend d where d.classid = 'pg_event_trigger'::regclass and d.objid = e.oid and d.deptype = 'e')
$now$;

-- A string that changes whenever a global object does. It is polled four times a second, and PL/pgSQL caches the plan.
create or replace function synapsedb.globals_mark() returns text language plpgsql volatile set search_path = pg_catalog, pg_temp as $mark$
begin
    return (select concat_ws(' ',
        (select concat(count(*), ':', sum(xmin::text::bigint)) from pg_authid),
        (select concat(count(*), ':', sum(xmin::text::bigint)) from pg_auth_members),
        (select concat(count(*), ':', sum(xmin::text::bigint)) from pg_db_role_setting),
        (select xmin from pg_database where datname = current_database()),
        (select concat(count(*), ':', sum(xmin::text::bigint)) from pg_tablespace),
        (select concat(count(*), ':', sum(xmin::text::bigint)) from pg_parameter_acl),
        (select concat(count(*), ':', sum(xmin::text::bigint)) from pg_event_trigger),
        (select concat(count(*), ':', sum(xmin::text::bigint)) from pg_shdescription),
        (select concat(count(*), ':', sum(xmin::text::bigint)) from synapsedb.global_object)));
end
$mark$;

-- The REVOKE and GRANT statements that turn the privileges `was` into `wanted`.
create or replace function synapsedb.grants(target text, was jsonb, wanted jsonb) returns setof text
language sql stable set search_path = pg_catalog, pg_temp as $grants$
    with old as (select value from jsonb_array_elements(case when jsonb_typeof(was) = 'array' then was else '[]' end)),
    new as (select value from jsonb_array_elements(case when jsonb_typeof(wanted) = 'array' then wanted else '[]' end))
    select format('revoke %s on %s from %s cascade', value ->> 1, target, coalesce(quote_ident(value ->> 0), 'public'))
        from (select * from old except select * from new) gone
    union all
    select format('grant %s on %s to %s%s', value ->> 1, target, coalesce(quote_ident(value ->> 0), 'public'),
            case when (value ->> 2)::boolean then ' with grant option' else '' end)
        from (select * from new except select * from old) given
$grants$;

-- The statements that change an object's definition from `was` to `wanted`.
create or replace function synapsedb.global_statements(kind text, name text, was jsonb, wanted jsonb) returns setof text
language plpgsql stable set search_path = pg_catalog, pg_temp as $statements$
declare
    new_members constant boolean := current_setting('server_version_num')::integer >= 160000;
    given jsonb;
    target constant text := kind || ' ' || quote_ident(coalesce(nullif(name, ''), current_database()));
begin
    if kind = 'role' then
        if wanted is null then
            return next format('drop role if exists %I', name);
            return;
        end if;
        if was is null then
            return next format('create role %I', name);
        end if;
        return next format('alter role %I with %s connection limit %s password %s%s', name,
            (select string_agg(case when (wanted ->> option)::boolean then '' else 'no' end || keyword, ' ')
                from (values ('super', 'superuser'), ('inherit', 'inherit'), ('createrole', 'createrole'), ('createdb', 'createdb'),
                    ('login', 'login'), ('replication', 'replication'), ('bypassrls', 'bypassrls')) o (option, keyword)),
            wanted ->> 'connections', coalesce(quote_literal(wanted ->> 'password'), 'null'),
            case when coalesce(wanted ->> 'until', was ->> 'until') is not null
                then ' valid until ' || quote_literal(coalesce(wanted ->> 'until', 'infinity')) else '' end);
    elsif kind = 'member' then
        for given in select value from jsonb_array_elements(was) except select value from jsonb_array_elements(wanted) loop
            return next format('revoke %I from %I%s', name::jsonb ->> 0, name::jsonb ->> 1,
                case when new_members then coalesce(' granted by ' || quote_ident(given ->> 0), '') else '' end);
        end loop;
        for given in select value from jsonb_array_elements(wanted) except select value from jsonb_array_elements(was) loop
            return next format('grant %I to %I%s', name::jsonb ->> 0, name::jsonb ->> 1, case
                when new_members then format(' with admin %s, inherit %s, set %s%s', given ->> 1, given ->> 2, given ->> 3,
                    coalesce(' granted by ' || quote_ident(given ->> 0), ''))
                when (given ->> 1)::boolean then ' with admin option' else '' end);
        end loop;
    elsif kind = 'setting' then
        return next format('select synapsedb.put_setting(%L, %L, %L)', name::jsonb ->> 0, name::jsonb ->> 1, wanted);
    elsif kind = 'event trigger' then
        return next format('drop event trigger if exists %I', name);
        if wanted is not null then
            return next format('create event trigger %I on %s%s execute function %s()', name, wanted ->> 'event',
                (select ' when tag in (' || string_agg(quote_literal(tag), ', ') || ')'
                    from jsonb_array_elements_text(nullif(wanted -> 'tags', 'null')) tag), wanted ->> 'function');
            return next format('alter event trigger %I %s', name, case wanted ->> 'enabled' when 'D' then 'disable'
                when 'R' then 'enable replica' when 'A' then 'enable always' else 'enable' end);
        end if;
    elsif kind = 'database' and (wanted -> 'connections', wanted -> 'template') is distinct from (was -> 'connections', was -> 'template')
    then
        return next format('alter %s connection limit %s is_template %s', target, wanted ->> 'connections', (wanted ? 'template')::text);
    end if;
    if wanted is null or kind in ('member', 'setting') then
        return;
    end if;
    if wanted ->> 'owner' is distinct from was ->> 'owner' then
        return next format('alter %s owner to %I', target, wanted ->> 'owner');
    end if;
    if kind = 'parameter' then
        return query select synapsedb.grants(target, was, wanted);
        return;
    end if;
    if kind in ('database', 'tablespace') then
        return query select synapsedb.grants(target, was -> 'rights', wanted -> 'rights');
    end if;
    if wanted ->> 'comment' is distinct from was ->> 'comment' then
        return next format('comment on %s is %s', target, coalesce(quote_literal(wanted ->> 'comment'), 'null'));
    end if;
end
$statements$;

-- A role's name also occurs in the definitions of other objects. Replaces it in global_agreed and, if the role was
-- renamed on this node, in global_object.
create or replace function synapsedb.rename_role(former text, new_name text, is_told boolean) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $rename$
declare
    from_json constant text := to_json(former)::text;
    to_json constant text := to_json(new_name)::text;
begin
    update synapsedb.global_agreed a set
        name = case when a.kind = 'role' then new_name else replace(a.name, from_json, to_json) end,
        here = replace(a.here::text, from_json, to_json)::jsonb,
        cluster = replace(a.cluster::text, from_json, to_json)::jsonb
        where (a.kind, a.name) = ('role', former)
            or a.kind <> 'role' and (strpos(a.name, from_json) > 0 or strpos(a.here::text, from_json) > 0);
    if is_told then
        update synapsedb.global_object g set
            name = case when g.kind = 'role' then new_name else replace(g.name, from_json, to_json) end,
            former_name = case when g.kind = 'role' then former end,
            definition = replace(g.definition::text, from_json, to_json)::jsonb
            where (g.kind, g.name) = ('role', former)
                or g.kind <> 'role' and (strpos(g.name, from_json) > 0 or strpos(g.definition::text, from_json) > 0);
    end if;
end
$rename$;

-- Renames the roles that other nodes have renamed.
create or replace function synapsedb.apply_role_renames() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $apply$
declare
    it record;
begin
    for it in
        select g.former_name, g.name from synapsedb.global_object g
        join synapsedb.global_agreed a on (a.kind, a.name) = ('role', g.former_name)
        join pg_roles r on r.oid = a.object and r.rolname = g.former_name
        where g.kind = 'role' and not exists (select from pg_roles where rolname = g.name)
    loop
        execute format('alter role %I rename to %I', it.former_name, it.name);
        perform synapsedb.rename_role(it.former_name, it.name, false);
    end loop;
end
$apply$;

-- Publishes the new names of the roles that were renamed on this node.
create or replace function synapsedb.publish_role_renames() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $publish$
declare
    it record;
begin
    for it in
        select a.name as former_name, r.rolname as name from synapsedb.global_agreed a
        join pg_roles r on r.oid = a.object and r.rolname <> a.name
        where a.kind = 'role' and not exists (select from synapsedb.global_object g where (g.kind, g.name) = ('role', r.rolname))
    loop
        perform synapsedb.rename_role(it.former_name, it.name, true);
    end loop;
    if found then
        perform synapsedb.publish_altered_large_objects();
    end if;
end
$publish$;

-- Makes the local definition of an object the cluster's. A null definition means that the object was dropped.
create or replace function synapsedb.publish_global(kind text, name text, definition jsonb, object oid) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $publish$
begin
    if definition is null then
        delete from synapsedb.global_object g where g.kind = publish_global.kind and g.name = publish_global.name;
    else
        insert into synapsedb.global_object (kind, name, definition) values (kind, name, definition)
            on conflict on constraint global_object_pkey do update set definition = excluded.definition;
    end if;
    perform synapsedb.agree_global(kind, name, definition, definition, object);
end
$publish$;

-- Reconciles the catalogs with the cluster: publishes local changes and applies remote ones. Returns the statements
-- that the agent must run because PostgreSQL forbids them in functions, and the failures, which are retried.
create or replace function synapsedb.settle_globals(tells boolean, does boolean)
returns table (kind text, name text, statement text, problem text)
language plpgsql security definer set search_path = pg_catalog, pg_temp as $settle$
#variable_conflict use_column
declare
    it record;
    done jsonb[] := '{}';
    todo text;
begin
    if exists (select from synapsedb.additional_database where not has_contents) or not exists (
        select from synapsedb.globals_now() n full join synapsedb.global_agreed a using (kind, name)
            full join synapsedb.global_object g using (kind, name)
        where tells and n.definition is distinct from a.here or does and g.definition is distinct from a.cluster) then
        return;
    end if;
    -- Calls are serialized: sessions that have seen different changes would record them in different orders, and
    -- deadlock.
    perform pg_advisory_xact_lock(7305802114);
    if does then
        perform synapsedb.apply_role_renames();
    end if;
    if tells then
        perform synapsedb.publish_role_renames();
    end if;
    for it in
        with here as materialized (select * from synapsedb.globals_now())
        select kind, name, n.definition as now, n.object, a.here, a.cluster, g.definition as wanted
        from here n full join synapsedb.global_agreed a using (kind, name) full join synapsedb.global_object g using (kind, name)
        where n.definition is distinct from a.here or g.definition is distinct from a.cluster
        order by g.definition is null and a.here is not null,
            array_position(array['role', 'tablespace', 'database', 'member', 'parameter', 'setting', 'event trigger'], kind)
                * case when g.definition is null and a.here is not null then -1 else 1 end, name
    loop
        if it.now is not distinct from it.wanted then
            perform synapsedb.agree_global(it.kind, it.name, it.now, it.now, it.object);
        elsif it.kind = 'tablespace' and it.now is not null and it.here is null and it.wanted is not null then
            -- The agent has just created the tablespace, and has not recorded it yet.
            perform synapsedb.note_tablespace(it.name);
        elsif it.now is distinct from it.here then
            continue when not tells;
            perform synapsedb.publish_global(it.kind, it.name, it.now, it.object);
        elsif not does then
            continue;
        elsif it.kind = 'tablespace' and (it.now is null or it.wanted is null) then
            kind := it.kind;
            name := it.name;
            statement := case when it.wanted is null then format('drop tablespace if exists %I', it.name)
                else format('create tablespace %I location %L', it.name, it.wanted ->> 'location') end;
            problem := null;
            return next;
        else
            begin
                for todo in select synapsedb.global_statements(it.kind, it.name, it.now, it.wanted) loop
                    execute todo;
                end loop;
                done := done || jsonb_build_object('kind', it.kind, 'name', it.name, 'wanted', it.wanted);
            exception when others then
                kind := it.kind;
                name := it.name;
                statement := null;
                problem := sqlerrm;
                return next;
            end;
        end if;
    end loop;
    perform synapsedb.agree_globals(done);
end
$settle$;

-- Records the local definition and the cluster's as reconciled. The next reconciliation publishes any concurrent
-- change.
create or replace function synapsedb.agree_global(kind text, name text, here jsonb, cluster jsonb, object oid) returns void
language sql set search_path = pg_catalog, pg_temp as $agree$
    delete from synapsedb.global_agreed a
        where agree_global.here is null and (a.kind, a.name) = (agree_global.kind, agree_global.name);
    insert into synapsedb.global_agreed (kind, name, here, cluster, object)
        select agree_global.kind, agree_global.name, agree_global.here, agree_global.cluster, agree_global.object
        where agree_global.here is not null
        on conflict on constraint global_agreed_pkey do update
        set here = excluded.here, cluster = excluded.cluster, object = excluded.object;
$agree$;

-- Records the objects that this transaction has just changed, and therefore keeps locked. Each entry contains the
-- definition that was applied, because the cluster's definition may have changed since.
drop function if exists synapsedb.agree_globals(text[]);
create or replace function synapsedb.agree_globals(settled jsonb[]) returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp as $agree$
begin
    if cardinality(settled) = 0 then
        return;
    end if;
    perform synapsedb.agree_global(kind, name, case when s.wanted is not null then n.definition end, s.wanted, n.object)
        from jsonb_to_recordset(to_jsonb(settled)) s (kind text, name text, wanted jsonb)
        left join synapsedb.globals_now() n using (kind, name)
        where s.wanted is null or n.definition is not null;
end
$agree$;

-- Records a tablespace that the agent has created. The next reconciliation sets its owner and other properties.
create or replace function synapsedb.note_tablespace(name text) returns void language sql set search_path = pg_catalog, pg_temp as $note$
    select synapsedb.agree_global(n.kind, n.name, n.definition, '{}', n.object) from synapsedb.globals_now() n
        where n.kind = 'tablespace' and n.name = note_tablespace.name
$note$;

-- Reconciles before DDL, if anything has changed since this session's last check. Most DDL depends only on roles and
-- memberships, which are cheap to check.
create or replace function synapsedb.settle_globals_if_changed(tells boolean, does boolean, roles_only boolean) returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp as $changed$
declare
    seen constant text := case when roles_only then 'synapsedb.roles' else 'synapsedb.globals' end;
    mark constant text := case when roles_only then synapsedb.roles_mark(does) else synapsedb.globals_mark() end;
begin
    if current_setting(seen, true) is distinct from mark then
        perform synapsedb.settle_globals(tells, does);
        -- The next call detects any change since the mark was read.
        perform set_config(seen, mark, false);
    end if;
end
$changed$;

-- The node ID, and a string that changes whenever a role or a membership does. Every DDL statement needs both, so one
-- query returns them.
call synapsedb.ensure_view('synapsedb.node_and_roles', $query$
    select node, pg_catalog.concat(
        (select pg_catalog.sum(xmin::text::bigint + 10000000000) from pg_catalog.pg_authid), ' ',
        (select pg_catalog.sum(xmin::text::bigint + 10000000000) from pg_catalog.pg_auth_members)) as roles
    from synapsedb.node
$query$);

create or replace function synapsedb.roles_mark(of_cluster boolean) returns text language plpgsql
set search_path = pg_catalog, pg_temp as $mark$
declare
    roles constant text := (select n.roles from synapsedb.node_and_roles n);
begin
    return case when of_cluster then roles || ' '
        || (select pg_catalog.concat(pg_catalog.count(*), ':', pg_catalog.sum(xmin::text::bigint)) from synapsedb.global_object)
        else roles end;
end
$mark$;

-- Publishes local changes of roles, for a statement whose rows precede it in the stream.
create or replace function synapsedb.tell_globals() returns void language sql security definer set search_path = pg_catalog, pg_temp
as 'select synapsedb.settle_globals_if_changed(true, false, true)';

revoke all on function synapsedb.globals_now(), synapsedb.globals_mark(), synapsedb.grants(text, jsonb, jsonb),
    synapsedb.global_statements(text, text, jsonb, jsonb), synapsedb.settle_globals(boolean, boolean),
    synapsedb.agree_globals(jsonb[]), synapsedb.agree_global(text, text, jsonb, jsonb, oid),
    synapsedb.note_tablespace(text), synapsedb.settle_globals_if_changed(boolean, boolean, boolean),
    synapsedb.apply_role_renames(), synapsedb.publish_role_renames(), synapsedb.publish_global(text, text, jsonb, oid),
    synapsedb.rename_role(text, text, boolean), synapsedb.roles_mark(boolean) from public;

-- REASSIGN OWNED fires no event trigger, so the owners in the catalogs are compared with this table. record_ddl()
-- records the owner when it publishes CREATE or ALTER ... OWNER. An unrecorded object still has its first owner if the
-- ownership entry has the same xmin as the object's first column or its dependency on its schema.
create table if not exists synapsedb.owned (
    class oid not null,
    object oid not null,
    owner oid not null,
    primary key (class, object)
);
-- Ownership that predates the installation is not published.
insert into synapsedb.owned select d.classid, d.objid, d.refobjid from pg_catalog.pg_shdepend d
    where d.deptype = 'o' and d.dbid = (select oid from pg_catalog.pg_database where datname = pg_catalog.current_database())
        and d.classid <> 'pg_catalog.pg_largeobject'::pg_catalog.regclass and not exists (select from synapsedb.owned);

-- This is polled four times a second, and PL/pgSQL caches the plan.
create or replace function synapsedb.owners_mark() returns text language plpgsql volatile set search_path = pg_catalog, pg_temp as $mark$
begin
    return (select concat(count(*), ':', sum(xmin::text::bigint)) from pg_shdepend
        where deptype = 'o' and dbid = (select oid from pg_database where datname = current_database()));
end
$mark$;

create or replace function synapsedb.note_owner(class oid, object oid) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $note$
begin
    insert into synapsedb.owned select d.classid, d.objid, d.refobjid from pg_catalog.pg_shdepend d
        where d.dbid = (select oid from pg_catalog.pg_database where datname = pg_catalog.current_database())
            and (d.classid, d.objid, d.deptype) = (note_owner.class, note_owner.object, 'o')
            -- Serializable transactions read this table. The view `given` ignores a new object of a schema without its entry.
            and not (pg_catalog.current_setting('transaction_isolation') = 'serializable' and exists (
                select from pg_catalog.pg_depend s where (s.classid, s.objid) = (d.classid, d.objid)
                    and s.refclassid = 'pg_catalog.pg_namespace'::pg_catalog.regclass and s.xmin = d.xmin))
        on conflict on constraint owned_pkey do update set owner = excluded.owner where owned.owner <> excluded.owner;
end
$note$;

-- The objects that were reassigned on this node, and whose new owner has not been published yet.
call synapsedb.ensure_view('synapsedb.given', $query$
    select d.classid as class, d.objid as object, i.type, i.identity, pg_catalog.pg_get_userbyid(d.refobjid) as owner
    from pg_catalog.pg_shdepend d left join synapsedb.owned k on (k.class, k.object) = (d.classid, d.objid)
    cross join lateral pg_catalog.pg_identify_object(d.classid, d.objid, 0) i
    where d.deptype = 'o' and d.dbid = (select oid from pg_catalog.pg_database where datname = pg_catalog.current_database())
        and d.classid <> 'pg_catalog.pg_largeobject'::pg_catalog.regclass
        and k.owner is distinct from d.refobjid and coalesce(i.schema, '') not in ('synapsedb', 'pg_synapsedb')
        -- Only local changes count. An unrecorded object was reassigned if its ownership entry is newer than the
        -- object.
        and (pg_catalog.pg_xact_commit_timestamp_origin(d.xmin)).roident
            in (select 0 union all select roident from pg_catalog.pg_replication_origin where roname like 'synapsedb\_global%')
        and d.xmin is distinct from (
            select a.xmin from pg_catalog.pg_attribute a
            where d.classid = 'pg_catalog.pg_class'::pg_catalog.regclass and a.attrelid = d.objid order by a.attnum limit 1)
        and not exists (select from pg_catalog.pg_depend s where (s.classid, s.objid) = (d.classid, d.objid)
            and s.refclassid = 'pg_catalog.pg_namespace'::pg_catalog.regclass and s.xmin = d.xmin)
        -- The members of an extension and the sequences of a table are not published separately.
        and not exists (select from pg_catalog.pg_depend e where (e.classid, e.objid) = (d.classid, d.objid)
            and (e.deptype = 'e' or i.type = 'sequence' and e.refclassid = 'pg_catalog.pg_class'::pg_catalog.regclass
                and e.deptype in ('a', 'i')))
        and i.type in ('table', 'view', 'materialized view', 'sequence', 'foreign table', 'schema', 'type', 'domain',
            'composite type', 'function', 'procedure', 'aggregate', 'operator', 'operator class', 'operator family',
            'conversion', 'collation', 'text search dictionary', 'text search configuration', 'statistics object',
            'language', 'server', 'foreign-data wrapper', 'publication')
$query$);

-- Publishes the new owners, and returns the number of objects.
create or replace function synapsedb.tell_owners() returns bigint language plpgsql set search_path = pg_catalog, pg_temp as $tell$
declare
    given record;
    kind text;
    told bigint := 0;
begin
    for given in
        -- One statement both records and selects the owners. A change between two statements would never be published.
        with noted as (
            insert into synapsedb.owned as o select d.classid, d.objid, d.refobjid
                from pg_shdepend d left join synapsedb.owned k on (k.class, k.object) = (d.classid, d.objid)
                where d.deptype = 'o' and d.dbid = (select oid from pg_database where datname = current_database())
                    and d.classid <> 'pg_largeobject'::regclass and k.owner is distinct from d.refobjid
                on conflict on constraint owned_pkey do update set owner = excluded.owner where o.owner <> excluded.owner
                returning o.class, o.object)
        select g.* from noted n join synapsedb.given g on (g.class, g.object) = (n.class, n.object)
        order by g.class, g.object
    loop
        -- The new owner may have been created since the roles were last published.
        if told = 0 then
            perform synapsedb.tell_globals();
        end if;
        kind := replace(replace(replace(given.type, 'composite ', ''), '-', ' '), ' object', '');
        perform synapsedb.tell_statement('ALTER ' || upper(kind),
            format('alter %s %s%s owner to %I', kind,
                case when given.type ~ '(table|view|sequence)$' then 'if exists ' else '' end, given.identity, given.owner),
            current_user);
        told := told + 1;
    end loop;
    delete from synapsedb.owned o where not exists (
        select from pg_shdepend d where d.deptype = 'o' and (d.classid, d.objid) = (o.class, o.object)
            and d.dbid = (select oid from pg_database where datname = current_database()));
    perform synapsedb.publish_altered_large_objects();
    return told;
end
$tell$;

-- Publishes the new owners immediately, before a statement that other nodes would otherwise reject or apply to
-- different objects. Recording new objects is left to the agent, because a client's transaction would block all others.
create or replace function synapsedb.tell_given() returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp as $given$
begin
    if exists (select from synapsedb.given) then
        perform synapsedb.tell_globals();
        perform synapsedb.tell_owners();
    end if;
end
$given$;
revoke all on function synapsedb.owners_mark(), synapsedb.note_owner(oid, oid), synapsedb.tell_owners() from public;
