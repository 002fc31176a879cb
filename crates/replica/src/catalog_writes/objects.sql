-- Catalog writes for functions, dependencies, publications, role settings and enum types.

-- Keeps a function that exists on this node only from preventing DROP ROLE and from being affected by REASSIGN OWNED.
-- No command removes the dependency on an owner.
create or replace function synapsedb.detach_from_owner(function oid) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $detach$
begin
    delete from pg_shdepend where (classid, objid) = ('pg_proc'::regclass, function)
        and dbid = (select oid from pg_database where datname = current_database());
    -- pg_dump fails on a function whose owner was dropped, unless the function is an internal part of another object.
    update pg_depend set deptype = 'i'
        where (classid, objid, refclassid) = ('pg_proc'::regclass, function, 'pg_namespace'::regclass);
end
$detach$;

-- Removes the dependency with which detach_from_owner() or hide.sql prevents DROP. Only the latter has a command,
-- ALTER EXTENSION DROP, whose event triggers can take the lock on definitions.
create or replace function synapsedb.make_droppable(class regclass, object oid) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $make$
begin
    delete from pg_depend where (classid, objid) = (class, object)
        and (deptype = 'i' or (refclassid, refobjid) = ('pg_extension'::regclass, 16383));
end
$make$;

-- Called by event triggers. CREATE OR REPLACE would fire them again, and is not allowed while an extension is being created.
create or replace function synapsedb.set_function_body(function regproc, body text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $set$
begin
    update pg_proc set prosrc = body where oid = function;
end
$set$;

-- Removes FOR ALL TABLES from the users' publications, and returns them. ALTER PUBLICATION cannot do that, and a new
-- publication would lose the OID and the comment.
create or replace function synapsedb.narrow_publications() returns setof pg_catalog.pg_publication
language plpgsql set search_path = pg_catalog, pg_temp as $narrow$
begin
    return query update pg_publication set puballtables = false where puballtables and pubname <> 'synapsedb' returning *;
end
$narrow$;

-- Stores the settings of a role or database verbatim. ALTER ROLE ... SET would quote lists again, and would reject a
-- parameter or value that only the origin's major version accepts.
create or replace function synapsedb.put_setting(role text, in_database boolean, config jsonb) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $setting$
declare
    of_role oid := coalesce((select r.oid from pg_roles r where r.rolname = put_setting.role), 0);
    of_database oid := case when in_database then (select oid from pg_database where datname = current_database()) else 0 end;
begin
    if of_role = 0 and put_setting.role is not null then
        if config is not null then
            raise exception 'role "%" does not exist', put_setting.role using errcode = 'undefined_object';
        end if;
        return;
    end if;
    delete from pg_db_role_setting where setrole = of_role and setdatabase = of_database;
    if config is not null then
        insert into pg_db_role_setting (setdatabase, setrole, setconfig)
            values (of_database, of_role, array(select jsonb_array_elements_text(config)));
    end if;
end
$setting$;

-- From PostgreSQL 17 on, a transaction can use a value that it has added to its own enum type, unless it did so in a
-- subtransaction, as every replicated statement does. The server remembers the OIDs of such values, and nothing can have stored
-- them yet, so each gets another OID. An odd one makes comparisons consult the sort order.
create or replace function synapsedb.permit_added_enum_values() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $permit$
declare
    added record;
    unused oid;
begin
    for added in select e.oid, e.enumtypid, e.enumlabel from pg_type t join pg_enum e on e.enumtypid = t.oid
        where case when age(t.xmin) <= 0 then synapsedb.is_own_xid(t.xmin) end
    loop
        begin
            execute format('select %L::%s', added.enumlabel, added.enumtypid::regtype);
        exception when unsafe_new_enum_value_usage then
            loop
                unused := pg_nextoid('pg_enum', 'oid', 'pg_enum_oid_index');
                exit when unused::bigint % 2 = 1;
            end loop;
            update pg_enum set oid = unused where oid = added.oid;
        end;
    end loop;
end
$permit$;

revoke all on function synapsedb.detach_from_owner(oid), synapsedb.make_droppable(regclass, oid),
    synapsedb.set_function_body(regproc, text), synapsedb.narrow_publications(),
    synapsedb.put_setting(text, boolean, jsonb), synapsedb.permit_added_enum_values() from public;
