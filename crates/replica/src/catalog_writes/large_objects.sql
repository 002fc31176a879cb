-- Catalog writes that apply the large objects of other nodes, and that install the wrappers of large_object_wrappers.sql.
-- No command chooses the OID of a function, or replaces a built-in function without affecting dumps.

-- Replaces an object's metadata in the catalogs; a null owner removes it. lo_unlink() and ALTER LARGE OBJECT would take a lock
-- for each object, and GRANT cannot name a grantor.
create or replace function synapsedb.store_large_object_metadata(object oid, owner text, privileges jsonb, comment text)
returns void language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $store$
declare
    class constant oid := 'pg_largeobject'::regclass;
    database constant oid := (select oid from pg_database where datname = current_database());
    role constant oid := synapsedb.local_role(owner);
    acl constant aclitem[] := synapsedb.local_acl(privileges);
begin
    delete from pg_largeobject_metadata where oid = object;
    delete from pg_shdepend where (dbid, classid, objid) = (database, class, object);
    delete from pg_description where (objoid, classoid) = (object, class);
    if role is not null then
        insert into pg_largeobject_metadata values (object, role, acl);
        insert into pg_description select object, class, 0, comment where comment is not null;
        -- PostgreSQL records no dependencies on predefined roles.
        insert into pg_shdepend
            select database, class, object, 0, 'pg_authid'::regclass, member, case member when role then 'o' else 'a' end::"char"
            from (select role union select unnest(array[grantee, grantor]) from aclexplode(acl)) roles (member)
            where member >= 12000;
    end if;
end
$store$;

-- Replaces a page; null content removes it. lo_put() cannot remove or shorten a page, and needs the object's metadata, which
-- may arrive later.
create or replace function synapsedb.store_large_object_page(object oid, number integer, content bytea) returns void
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $store$
begin
    delete from pg_largeobject where (loid, pageno) = (object, number);
    insert into pg_largeobject select object, number, content where content is not null;
end
$store$;

-- Replaces all pages of an object with those of a generation; a null generation removes them.
create or replace function synapsedb.store_large_object_pages(object oid, latest uuid) returns void
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $store$
begin
    delete from pg_largeobject where loid = object;
    insert into pg_largeobject
        select loid, pageno, data from synapsedb.large_object_page where (loid, generation) = (object, latest);
end
$store$;

-- pg_node_tree has the representation of text, but no input function.
create or replace function synapsedb.to_node_tree(text) returns pg_catalog.pg_node_tree language internal strict
set search_path = pg_catalog, pg_temp as 'byteasend';

-- Changes the OIDs of functions, also in the views, defaults and other stored expressions that call them.
create or replace function synapsedb.renumber_functions(old_oids oid[], new_oids oid[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $renumber$
declare
    class constant oid := 'pg_proc'::regclass;
    replaced text := '%2$I::text';
    stored record;
    changed bigint;
    is_used boolean := false;
begin
    for i in 1..cardinality(old_oids) loop
        update pg_proc set oid = new_oids[i] where oid = old_oids[i];
        update pg_description set objoid = new_oids[i] where (objoid, classoid) = (old_oids[i], class);
        update pg_init_privs set objoid = new_oids[i] where (objoid, classoid) = (old_oids[i], class);
        update pg_shdepend set objid = new_oids[i]
            where (dbid, classid, objid) = ((select oid from pg_database where datname = current_database()), class, old_oids[i]);
        replaced := format('replace(%s, '':funcid %s '', '':funcid %s '')', replaced, old_oids[i], new_oids[i]);
    end loop;
    for stored in
        select attrelid::regclass, attname from pg_attribute
        where atttypid = 'pg_node_tree'::regtype and attrelid
            = any ('{pg_attrdef, pg_constraint, pg_policy, pg_proc, pg_rewrite, pg_trigger, pg_type}'::regclass[])
    loop
        execute format('update %1$s set %2$I = synapsedb.to_node_tree(' || replaced || ') where oid >= 16384 and %2$I::text ~ $1',
            stored.attrelid, stored.attname) using format(':funcid (%s) ', array_to_string(old_oids, '|'));
        get diagnostics changed = row_count;
        is_used := is_used or changed > 0;
    end loop;
    perform synapsedb.invalidate_relations(array(
        select oid from pg_class where is_used and oid >= 16384 and relkind in ('r', 'p', 'v', 'm', 'f')));
    perform synapsedb.invalidate_plans('pg_catalog');
end
$renumber$;

-- Lets a role execute a built-in function exactly if it may execute a wrapper that calls it. pg_dump omits initial privileges.
create or replace function synapsedb.copy_wrapper_privileges() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $copy$
declare
    changed record;
begin
    for changed in
        update pg_proc p set proacl = wanted.acl
        from synapsedb.large_object_wrapper w, lateral (
            select array_agg(distinct makeaclitem(a.grantee, 10, 'EXECUTE', false)::text)::aclitem[] as acl
            from synapsedb.large_object_wrapper caller join pg_proc c on c.oid = caller.wrapper,
                aclexplode(coalesce(c.proacl, acldefault('f', 10)) || makeaclitem(10, 10, 'EXECUTE', false)) a
            where caller.original = w.original or (caller.original, w.original) in ((957, 715), (764, 767))) wanted
        where p.oid = w.builtin and p.proacl is distinct from wanted.acl
        returning p.oid, p.proacl
    loop
        delete from pg_init_privs where (objoid, classoid) = (changed.oid, 'pg_proc'::regclass);
        insert into pg_init_privs values (changed.oid, 'pg_proc'::regclass, 0, 'i', changed.proacl);
    end loop;
end
$copy$;

-- The trigger function of the extension lo removes objects without calling lo_unlink(), so it is replaced too.
create or replace function synapsedb.replace_lo_manage(is_wanted boolean) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $replace$
declare
    body constant text := $manage$
declare
    former oid;
    latest oid;
begin
    execute format('select ($1).%1$I, ($2).%1$I', tg_argv[0]) into former, latest using old, new;
    perform lo_unlink(former) where former is distinct from latest;
    return case tg_op when 'DELETE' then old else new end;
end
$manage$;
begin
    update pg_proc p set prolang = l.oid, prosrc = case when is_wanted then body else 'lo_manage' end,
        probin = case when not is_wanted then '$libdir/lo' end,
        proconfig = case when is_wanted then array['search_path=pg_catalog, pg_temp'] end
    from pg_extension e, pg_language l
    where e.extname = 'lo' and (p.pronamespace, p.proname, p.pronargs) = (e.extnamespace, 'lo_manage', 0)
        and l.lanname = case when is_wanted then 'plpgsql' else 'c' end and p.prolang <> l.oid;
end
$replace$;

-- Makes the catalogs match large_object_setting. pg_upgrade keeps the setting, but not the wrappers.
create or replace function synapsedb.update_large_object_wrappers() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $update$
declare
    is_wanted constant boolean := synapsedb.replicates_large_objects();
    is_installed constant boolean := exists (select from pg_proc join synapsedb.large_object_wrapper on oid = wrapper);
begin
    if is_wanted and not is_installed then
        insert into pg_proc select copy.* from synapsedb.large_object_wrapper join pg_proc p on p.oid = original,
            jsonb_populate_record(p, jsonb_build_object('oid', builtin, 'proname', 'synapsedb_' || p.proname, 'proacl', null)) copy;
        perform synapsedb.renumber_functions(array_agg(original), array_agg(wrapper)) from synapsedb.large_object_wrapper;
        perform synapsedb.copy_wrapper_privileges();
    elsif is_installed and not is_wanted then
        update pg_proc p set prolang = b.prolang, prosrc = b.prosrc
            from synapsedb.large_object_wrapper join pg_proc b on b.oid = builtin where p.oid = wrapper;
        perform synapsedb.renumber_functions(array_agg(wrapper), array_agg(original)) from synapsedb.large_object_wrapper;
        delete from pg_proc using synapsedb.large_object_wrapper where oid = builtin;
        delete from pg_init_privs using synapsedb.large_object_wrapper where (objoid, classoid) = (builtin, 'pg_proc'::regclass);
    end if;
    update pg_proc set prolang = (select oid from pg_language where lanname = 'sql'), prosrc = body
        from synapsedb.large_object_wrapper where oid = wrapper and prosrc <> body;
    perform synapsedb.replace_lo_manage(is_wanted);
end
$update$;

revoke all on function synapsedb.store_large_object_metadata(oid, text, jsonb, text),
    synapsedb.store_large_object_page(oid, integer, bytea), synapsedb.store_large_object_pages(oid, uuid),
    synapsedb.to_node_tree(text), synapsedb.renumber_functions(oid[], oid[]), synapsedb.copy_wrapper_privileges(),
    synapsedb.replace_lo_manage(boolean), synapsedb.update_large_object_wrappers() from public;
