-- Installs and removes the wrappers that replace the built-in functions that write large objects.
--
-- Drivers look the functions up by name in pg_catalog, and then call them by OID on whichever node the router chooses. The
-- wrappers therefore have fixed OIDs, from a range that pg_proc does not use and that pg_dump and pg_upgrade skip. The original
-- OIDs cease to exist, so a connection that has cached one fails instead of writing to a single node.

-- `builtin` is the OID of a copy of the original function. The wrappers run with the caller's privileges, and can be inlined.
call synapsedb.ensure_view('synapsedb.large_object_wrapper', $query$
    select original::oid, (11900 + number)::oid as wrapper, (11950 + number)::oid as builtin, 'select synapsedb.' || body as body
    from (values
        (0, 715, 'capture_lo_create(pg_catalog.synapsedb_lo_create(synapsedb.large_object_oid($1)))'),
        (1, 957, 'capture_lo_create(pg_catalog.synapsedb_lo_create(synapsedb.large_object_oid(0)))'),
        (2, 3457, 'capture_lo_create(pg_catalog.synapsedb_lo_from_bytea(synapsedb.large_object_oid($1), $2))'),
        (3, 764, 'capture_lo_create(pg_catalog.synapsedb_lo_import($1, synapsedb.large_object_oid(0)))'),
        (4, 767, 'capture_lo_create(pg_catalog.synapsedb_lo_import($1, synapsedb.large_object_oid($2)))'),
        (5, 952, 'capture_lo_open(pg_catalog.synapsedb_lo_open($1, $2), $1, $2)'),
        (6, 955, 'capture_lowrite(pg_catalog.synapsedb_lowrite($1, $2), $1)'),
        (7, 3460, 'capture_lo_put(pg_catalog.synapsedb_lo_put($1, $2, $3)::pg_catalog.text, $1, $2, $3)'),
        (8, 1004, 'capture_lo_truncate(pg_catalog.synapsedb_lo_truncate($1, $2), $1, $2)'),
        (9, 3172, 'capture_lo_truncate(pg_catalog.synapsedb_lo_truncate64($1, $2), $1, $2)'),
        (10, 964, 'capture_lo_unlink(pg_catalog.synapsedb_lo_unlink(synapsedb.unless_replaying($1)), $1)')
    ) functions (number, original, body)
$query$);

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
    -- These updates make all sessions discard their cached expressions and plans.
    update pg_class set relname = relname where is_used and oid >= 16384 and relkind in ('r', 'p', 'v', 'm', 'f');
    update pg_namespace set nspname = nspname where nspname = 'pg_catalog';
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

-- Starts or stops replicating large objects on this node. The objects themselves are not changed.
create or replace function synapsedb.set_large_object_replication(is_wanted boolean) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $set$
begin
    if synapsedb.replicates_large_objects() <> is_wanted then
        -- Waits for the transactions that have written through the previous functions.
        lock table pg_largeobject in share mode;
        update synapsedb.large_object_setting set is_enabled = is_wanted;
        truncate synapsedb.large_object, synapsedb.large_object_attributes, synapsedb.large_object_page;
        perform synapsedb.update_large_object_wrappers();
    end if;
end
$set$;

call synapsedb.ensure_view('synapsedb.unreplicated_large_object', $query$
    select m.oid as loid from pg_catalog.pg_largeobject_metadata m
    where (select true from synapsedb.large_object o where o.loid = m.oid) is null
        and (select true from synapsedb.large_object_duplicate d where d.loid = m.oid) is null
$query$);

-- Publishes a batch of the objects that predate the wrappers. Returns the OID after which to continue, or null at the end.
create or replace function synapsedb.publish_large_objects(after oid) returns oid
language plpgsql set search_path = pg_catalog, pg_temp as $publish$
declare
    deadline constant timestamptz := clock_timestamp() + interval '1 s';
    object oid;
begin
    for object in select loid from synapsedb.unreplicated_large_object where loid > after order by loid limit 1000 loop
        perform synapsedb.publish_large_object(object) from synapsedb.unreplicated_large_object where loid = object;
        exit when clock_timestamp() > deadline;
    end loop;
    return object;
end
$publish$;

create or replace function synapsedb.large_object_digest(object oid) returns text
language sql stable set search_path = pg_catalog, pg_temp as $digest$
    select coalesce(sum(hashtextextended(encode(data, 'base64') collate "C", pageno)), 0)::text
    from pg_largeobject where loid = object
$digest$;

revoke all on function synapsedb.to_node_tree(text), synapsedb.renumber_functions(oid[], oid[]),
    synapsedb.copy_wrapper_privileges(), synapsedb.replace_lo_manage(boolean), synapsedb.update_large_object_wrappers(),
    synapsedb.set_large_object_replication(boolean), synapsedb.publish_large_objects(oid), synapsedb.large_object_digest(oid)
    from public;
