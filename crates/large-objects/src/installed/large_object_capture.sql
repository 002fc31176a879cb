-- Copies this node's changes of large objects from the catalogs into the tables of large_objects.sql, in the same transaction.
-- Any role can call the capture functions, so they take no contents as arguments and check what the transaction has written.

-- Objects that replayed DDL has created here, as in ALTER COLUMN ... USING lo_from_bytea(). The origin's objects and column
-- values replace them. Not replicated.
create table if not exists synapsedb.large_object_duplicate (loid oid primary key);

-- Whether the session repeats another node's transaction, whose changes of large objects arrive as rows.
create or replace function synapsedb.is_replaying() returns boolean language sql stable
    return pg_catalog.current_setting('session_replication_role') = 'replica' and session_user = current_user
        and pg_catalog.current_setting('application_name') like 'synapsedb %';

create or replace function synapsedb.raise_large_object_changed(object oid) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $raise$
begin
    raise exception 'could not serialize access due to a concurrent change of large object %', object
        using errcode = 'serialization_failure', hint = 'Retry the transaction.';
end
$raise$;

-- Large objects belong to the primary, like undistributed tables.
create or replace function synapsedb.require_large_object_votes() returns void
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = on as $votes$
begin
    if pg_sequence_last_value('synapsedb.primary_gate'::regclass) is distinct from 1 then
        perform synapsedb.require_primary(null) where exists (select from synapsedb.distribution);
    end if;
end
$votes$;

create or replace function synapsedb.publish_large_object_attributes(object oid, latest uuid) returns void language plpgsql
set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off set synapsedb.is_capturing = on as $publish$
declare
    m synapsedb.large_object_metadata;
begin
    select * into m from synapsedb.large_object_metadata where loid = object;
    if not found then
        perform synapsedb.raise_large_object_changed(object);
    end if;
    -- No object arrives before the roles that it names.
    if m.privileges is not null or m.owner <> ''
        and not exists (select from synapsedb.global_object where (kind, name) = ('role', m.owner))
    then
        set local enable_seqscan = on;
        perform synapsedb.tell_globals();
    end if;
    insert into synapsedb.large_object_attributes values (object, latest, m.owner, m.privileges, m.comment)
        on conflict (loid, generation) do update set owner = m.owner, privileges = m.privileges, comment = m.comment;
end
$publish$;

-- Removes all generations of an object, and returns whether it was replicated.
create or replace function synapsedb.publish_large_object_removal(object oid) returns boolean language plpgsql
set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off set synapsedb.is_capturing = on as $publish$
begin
    delete from synapsedb.large_object where loid = object;
    if not found then
        return false;
    end if;
    delete from synapsedb.large_object_attributes where loid = object;
    delete from synapsedb.large_object_page where loid = object;
    return true;
end
$publish$;

-- Publishes a complete object as a new generation.
create or replace function synapsedb.publish_large_object(object oid) returns void language plpgsql
set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off set synapsedb.is_capturing = on as $publish$
declare
    latest constant uuid := gen_random_uuid();
begin
    -- Creating an object reads none of the tables, so that serializable transactions do not conflict.
    insert into synapsedb.large_object values (object, latest) on conflict do nothing;
    if not found then
        perform synapsedb.publish_large_object_removal(object);
        insert into synapsedb.large_object values (object, latest);
    end if;
    perform synapsedb.publish_large_object_attributes(object, latest);
    insert into synapsedb.large_object_page select loid, latest, pageno, data from pg_largeobject where loid = object;
end
$publish$;

-- The requested OID, or for 0 an unused one that no other node assigns: the server's OID counter, mapped to every sixteenth
-- value from 2^30. A sequence would change the session's lastval().
create or replace function synapsedb.large_object_oid(requested oid) returns oid language plpgsql strict security definer
set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $oid$
declare
    per_node constant integer := 201326592;
    first bigint;
    object oid;
begin
    if requested <> 0 then
        return requested;
    end if;
    select 1073741824 + (node - 1) % 16 into strict first from synapsedb.node where only_row;
    for attempt in 1..per_node loop
        object := first
            + pg_nextoid('pg_largeobject_metadata', 'oid', 'pg_largeobject_metadata_oid_index')::bigint % per_node * 16;
        if not exists (select from pg_largeobject_metadata where oid = object) then
            return object;
        end if;
    end loop;
    raise exception 'this node has no OIDs left for large objects' using errcode = 'program_limit_exceeded',
        hint = 'Remove unused large objects, or switch over to another node.';
end
$oid$;

create or replace function synapsedb.capture_lo_create(object oid) returns oid language plpgsql strict security definer
set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $capture$
begin
    if not exists (select from pg_largeobject_metadata where oid = object and synapsedb.is_own_xid(xmin)) then
        null;
    elsif synapsedb.is_replaying() then
        insert into synapsedb.large_object_duplicate values (object) on conflict do nothing;
    else
        perform synapsedb.require_large_object_votes(), synapsedb.publish_large_object(object);
    end if;
    return object;
end
$capture$;

-- Publishes the pages of a byte range. A null length means that the object was truncated at `start`.
create or replace function synapsedb.capture_lo_range(object oid, start bigint, length integer) returns void
language plpgsql security definer
set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off set synapsedb.is_capturing = on as $capture$
declare
    page_bytes constant integer := current_setting('block_size')::integer / 4;
    first constant bigint := start / page_bytes;
    last constant bigint := (start + coalesce(length - 1, 0)) / page_bytes;
    latest uuid;
begin
    -- A truncation also writes the page at which it ends.
    if synapsedb.is_replaying()
        or not exists (select from pg_largeobject where (loid, pageno) = (object, first) and synapsedb.is_own_xid(xmin))
    then
        return;
    end if;
    latest := synapsedb.lock_large_object(object);
    if latest is null or start = 0 and length is null then
        perform synapsedb.require_large_object_votes(), synapsedb.publish_large_object(object);
        return;
    end if;
    update synapsedb.large_object_attributes set owner = owner
        where (loid, generation) = (object, latest) and not synapsedb.is_own_xid(xmin);
    if found then
        perform synapsedb.require_large_object_votes();
    end if;
    if length is null then
        delete from synapsedb.large_object_page p where (loid, generation) = (object, latest) and pageno > first
            and (select true from pg_largeobject l where (l.loid, l.pageno) = (object, p.pageno)) is null;
    end if;
    insert into synapsedb.large_object_page
        select loid, latest, pageno, data from pg_largeobject where loid = object and pageno between first and last
        on conflict (loid, generation, pageno) do update set data = excluded.data;
end
$capture$;

-- PostgreSQL does not reveal the object of a descriptor. One parameter per 256 descriptors stores it for the transaction.
create or replace function synapsedb.capture_lo_open(descriptor integer, object oid, mode integer) returns integer
language plpgsql strict set search_path = pg_catalog, pg_temp as $capture$
declare
    inv_write constant integer := 131072;
    parameter constant text := 'synapsedb.large_objects_' || descriptor / 256;
    objects oid[];
begin
    if mode & inv_write <> 0 then
        objects := nullif(current_setting(parameter, true), '');
        objects[descriptor % 256] := object;
        perform set_config(parameter, objects::text, true);
    end if;
    return descriptor;
end
$capture$;

create or replace function synapsedb.object_of_descriptor(descriptor integer) returns oid
language plpgsql set search_path = pg_catalog, pg_temp as $object$
declare
    objects constant oid[] := nullif(current_setting('synapsedb.large_objects_' || descriptor / 256, true), '');
begin
    if objects[descriptor % 256] is null then
        raise exception 'cannot replicate a write to large-object descriptor %', descriptor
            using errcode = 'object_not_in_prerequisite_state', hint = 'Open the large object again after RESET ALL.';
    end if;
    return objects[descriptor % 256];
end
$object$;

-- The first argument of the next four functions is the result of the built-in function, which they return.
create or replace function synapsedb.capture_lowrite(written integer, descriptor integer) returns integer
language plpgsql strict set search_path = pg_catalog, pg_temp as $capture$
begin
    perform synapsedb.capture_lo_range(synapsedb.object_of_descriptor(descriptor), lo_tell64(descriptor) - written, written);
    return written;
end
$capture$;

create or replace function synapsedb.capture_lo_truncate(result integer, descriptor integer, length bigint) returns integer
language plpgsql strict set search_path = pg_catalog, pg_temp as $capture$
begin
    perform synapsedb.capture_lo_range(synapsedb.object_of_descriptor(descriptor), length, null);
    return result;
end
$capture$;

create or replace function synapsedb.capture_lo_put(result text, object oid, start bigint, data bytea) returns void
language plpgsql strict set search_path = pg_catalog, pg_temp as $capture$
begin
    perform synapsedb.capture_lo_range(object, start, octet_length(data));
end
$capture$;

create or replace function synapsedb.capture_lo_unlink(result integer, object oid) returns integer
language plpgsql strict security definer
set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off set synapsedb.is_capturing = on as $capture$
begin
    -- lo_unlink() ignores the transaction's snapshot, which may show an earlier version of the object, or none.
    if exists (select from pg_largeobject_metadata where oid = object) then
        perform synapsedb.raise_large_object_changed(object);
    elsif synapsedb.publish_large_object_removal(object) then
        perform synapsedb.require_large_object_votes();
    elsif current_setting('transaction_isolation') <> 'read committed' then
        begin
            -- Raises a serialization failure if the row is invisible.
            insert into synapsedb.large_object values (object, gen_random_uuid()) on conflict do nothing;
            raise exception using errcode = 'SY002';
        exception when sqlstate 'SY002' then
            null;
        end;
    end if;
    return result;
end
$capture$;

create or replace function synapsedb.unless_replaying(object oid) returns oid language plpgsql strict security definer
set search_path = pg_catalog, pg_temp as $unless$
begin
    return case when not synapsedb.is_replaying() then object end;
end
$unless$;

call synapsedb.ensure_view('synapsedb.altered_large_object', $query$
    select loid from synapsedb.large_object join synapsedb.large_object_attributes a using (loid, generation)
    join synapsedb.large_object_metadata m using (loid)
    where (a.owner, a.privileges, a.comment) is distinct from (m.owner, m.privileges, m.comment)
$query$);

create or replace function synapsedb.publish_altered_large_object(object oid) returns void
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $publish$
begin
    perform synapsedb.publish_large_object_attributes(object, synapsedb.lock_large_object(object))
        from synapsedb.altered_large_object where loid = object;
end
$publish$;

-- Scans all objects. REASSIGN OWNED and the renaming of a role fire no event trigger.
create or replace function synapsedb.publish_altered_large_objects() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $publish$
declare
    object oid;
begin
    perform synapsedb.publish_altered_large_object(loid) from synapsedb.altered_large_object;
    for object in delete from synapsedb.large_object_duplicate returning loid loop
        continue when synapsedb.lock_large_object(object) is not null;
        perform synapsedb.store_large_object_pages(object, null);
        perform synapsedb.store_large_object_metadata(object, null, null, null);
    end loop;
end
$publish$;

create or replace function synapsedb.capture_large_object_ddl() returns event_trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp set lc_messages = 'C' set standard_conforming_strings = on as $capture$
declare
    source text;
begin
    if not synapsedb.replicates_large_objects() then
        return;
    elsif tg_tag = 'CREATE EXTENSION' then
        perform synapsedb.replace_lo_manage(true);
        return;
    elsif tg_tag in ('GRANT', 'REVOKE', 'DROP OWNED') then
        perform synapsedb.copy_wrapper_privileges();
    end if;
    if synapsedb.is_replaying() then
        return;
    elsif tg_tag = 'DROP OWNED' then
        -- Also before the statement: the other nodes would drop the objects that REASSIGN OWNED has given away here.
        perform synapsedb.publish_altered_large_objects();
        perform synapsedb.publish_large_object_removal(loid) from synapsedb.large_object
            where not exists (select from pg_largeobject_metadata where oid = loid);
    elsif tg_tag = 'ALTER LARGE OBJECT'
        or exists (select from pg_event_trigger_ddl_commands() where lower(object_type) = 'large object')
    then
        -- GRANT does not report its objects. Checking each number in the statement keeps the restore of a dump linear.
        get diagnostics source = pg_context;
        source := concat_ws(' ', source, current_query());
        if source ~* 'SQL function "|\m\d+(_\d|[xob])' then
            perform synapsedb.publish_altered_large_objects();
        else
            perform synapsedb.publish_altered_large_object(number[1]::oid)
                from regexp_matches(source, '\m0*(\d{1,10})\M', 'g') number where number[1]::bigint < 4294967296;
        end if;
    end if;
end
$capture$;

revoke all on function synapsedb.require_large_object_votes(), synapsedb.publish_large_object_attributes(oid, uuid),
    synapsedb.publish_large_object_removal(oid), synapsedb.publish_large_object(oid), synapsedb.publish_altered_large_object(oid),
    synapsedb.publish_altered_large_objects(), synapsedb.capture_large_object_ddl() from public;
