-- Defines and enables the wrappers that replace the built-in functions that write large objects.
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

revoke all on function synapsedb.set_large_object_replication(boolean), synapsedb.publish_large_objects(oid),
    synapsedb.large_object_digest(oid) from public;
