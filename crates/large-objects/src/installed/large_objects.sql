-- Logical decoding omits the catalogs that hold large objects, so three replicated tables hold a copy (docs/large-objects.md).
-- This file defines the tables, and the triggers that carry another node's changes into the catalogs. The triggers give the same
-- result in any order of rows, which conflict resolution, repair and the revert of orphans rely on.

-- Whether this database replicates large objects; a new one does. Not replicated.
create table if not exists synapsedb.large_object_setting (is_enabled boolean primary key);
insert into synapsedb.large_object_setting select not exists (select from synapsedb.node)
    where not exists (select from synapsedb.large_object_setting);

create or replace function synapsedb.replicates_large_objects() returns boolean
language plpgsql stable security definer set search_path = pg_catalog, pg_temp as $enabled$
begin
    return exists (select from synapsedb.large_object_setting where is_enabled);
end
$enabled$;

-- An object gets a new generation when it is created or emptied. Rows of other generations have no effect, so the contents of
-- two objects with the same OID are never mixed.
create table if not exists synapsedb.large_object (
    loid oid primary key,
    generation uuid not null
);

-- Every transaction that writes to an object updates this row, so that any two of them conflict. It is a separate row because a
-- write must not restore an object that another node has removed.
create table if not exists synapsedb.large_object_attributes (
    loid oid,
    generation uuid,
    owner text not null,
    privileges jsonb,
    comment text,
    primary key (loid, generation)
);

create table if not exists synapsedb.large_object_page (
    loid oid,
    generation uuid,
    pageno integer,
    data bytea not null,
    primary key (loid, generation, pageno)
);

-- Roles have different OIDs on each node. The empty name stands for a node's own superusers, and null for PUBLIC.
create or replace function synapsedb.portable_role(role oid) returns text language sql stable
    return case when role = 10 or pg_catalog.pg_get_userbyid(role) = current_user then ''
        when role <> 0 then pg_catalog.pg_get_userbyid(role)::text collate "default" end;

create or replace function synapsedb.local_role(role text) returns oid
language plpgsql strict set search_path = pg_catalog, pg_temp as $role$
begin
    if role = '' then
        return 10;
    elsif to_regrole(quote_ident(role)) is null then
        perform synapsedb.settle_globals_if_changed(false, true, true);
    end if;
    return quote_ident(role)::regrole;
end
$role$;

-- An array of [grantee, grantor, privilege letters].
create or replace function synapsedb.portable_acl(acl aclitem[]) returns jsonb
language sql stable strict set search_path = pg_catalog, pg_temp as $acl$
    select coalesce(jsonb_agg((
        select jsonb_build_array(synapsedb.portable_role(grantee), synapsedb.portable_role(grantor), string_agg(
            case privilege_type when 'SELECT' then 'r' else 'w' end || repeat('*', is_grantable::integer), '' order by privilege_type))
        from aclexplode(array[item]) group by grantee, grantor) order by place), '[]')
    from unnest(acl) with ordinality items (item, place)
$acl$;

create or replace function synapsedb.local_acl(acl jsonb) returns aclitem[]
language sql strict set search_path = pg_catalog, pg_temp as $acl$
    select coalesce(array_agg(format('%s=%s/%s', synapsedb.local_role(item ->> 0)::regrole, item ->> 2,
            synapsedb.local_role(item ->> 1)::regrole)::aclitem order by place),
        -- An empty ACL must have one dimension, unlike the literal '{}'.
        acldefault('c', 10))
    from jsonb_array_elements(acl) with ordinality items (item, place)
$acl$;

-- The catalogs' metadata in a form that is the same on all nodes. `synapsedb verify` compares and repairs it.
call synapsedb.ensure_view('synapsedb.large_object_metadata', $query$
    select m.oid as loid, synapsedb.portable_role(m.lomowner) as owner, synapsedb.portable_acl(m.lomacl) as privileges,
        (select d.description collate "default" from pg_catalog.pg_description d
            where (d.objoid, d.classoid) = (m.oid, 'pg_catalog.pg_largeobject'::pg_catalog.regclass)) as comment, m.xmin
    from pg_catalog.pg_largeobject_metadata m
$query$);

create or replace function synapsedb.repair_large_object_metadata() returns trigger
language plpgsql set search_path = pg_catalog, pg_temp as $repair$
begin
    perform synapsedb.store_large_object_metadata(coalesce(new.loid, old.loid), new.owner, new.privileges, new.comment);
    return case tg_op when 'DELETE' then old else new end;
end
$repair$;

-- The current generation of an object, which cannot change until the transaction ends. Null if the object is not replicated.
create or replace function synapsedb.lock_large_object(object oid) returns uuid
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $lock$
begin
    return (select generation from synapsedb.large_object where loid = object for no key update);
end
$lock$;

create or replace function synapsedb.apply_large_object() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $apply$
declare
    object constant oid := coalesce(new.loid, old.loid);
    latest constant uuid := synapsedb.lock_large_object(object);
    attributes synapsedb.large_object_attributes;
begin
    if new is not distinct from old or not synapsedb.replicates_large_objects() then
        return null;
    elsif tg_table_name = 'large_object' then
        perform synapsedb.store_large_object_pages(object, latest);
    elsif coalesce(new.generation, old.generation) is distinct from latest then
        return null;
    end if;
    select * into attributes from synapsedb.large_object_attributes where (loid, generation) = (object, latest);
    perform synapsedb.store_large_object_metadata(object, attributes.owner, attributes.privileges, attributes.comment);
    return null;
end
$apply$;

create or replace function synapsedb.apply_large_object_page() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $apply$
declare
    page constant synapsedb.large_object_page := case tg_op when 'DELETE' then old else new end;
begin
    if page.generation = synapsedb.lock_large_object(page.loid) then
        perform synapsedb.store_large_object_page(page.loid, page.pageno, new.data);
    end if;
    return null;
end
$apply$;

do $triggers$
declare
    name text;
begin
    if exists (select from pg_catalog.pg_trigger where tgrelid = 'synapsedb.large_object'::pg_catalog.regclass) then
        return;
    end if;
    -- As in pg_largeobject, a page is compressed but never moved out of line.
    alter table synapsedb.large_object_page alter data set storage main;
    foreach name in array array['large_object', 'large_object_attributes', 'large_object_page'] loop
        -- They also fire in the session of a superuser who runs an exported orphan.
        execute pg_catalog.format($create$
            create trigger apply after insert or update or delete on synapsedb.%1$I for each row
                when (pg_catalog.current_setting('synapsedb.is_capturing', true) is distinct from 'on')
                execute function synapsedb.%2$I();
            alter table synapsedb.%1$I enable always trigger apply $create$,
            name, case name when 'large_object_page' then 'apply_large_object_page' else 'apply_large_object' end);
    end loop;
    create trigger repair instead of insert or delete on synapsedb.large_object_metadata
        for each row execute function synapsedb.repair_large_object_metadata();
end
$triggers$;

-- ALTER TABLE cannot enable the trigger of a view for replica sessions.
select synapsedb.update_trigger(oid, mode => 'A') from pg_catalog.pg_trigger
    where tgrelid = 'synapsedb.large_object_metadata'::pg_catalog.regclass and tgenabled <> 'A';

revoke all on function synapsedb.local_role(text), synapsedb.local_acl(jsonb), synapsedb.lock_large_object(oid),
    synapsedb.repair_large_object_metadata(), synapsedb.apply_large_object(), synapsedb.apply_large_object_page()
    from public;
