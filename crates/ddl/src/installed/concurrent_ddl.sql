-- Rejects DDL whose meaning a concurrent transaction on the same node has changed. The other nodes repeat the transactions in
-- commit order, where the statement would fail or have another effect.

-- Whether a transaction that committed after `since` has written this version of a catalog row, or replaced it.
create or replace function synapsedb.is_changed_since(writer xid, replacer xid, since timestamptz) returns boolean
language sql volatile return coalesce(since < greatest(
    pg_catalog.pg_xact_commit_timestamp(nullif(writer, '0')), pg_catalog.pg_xact_commit_timestamp(nullif(replacer, '0'))), false);

-- The objects that were recently renamed or moved. An enum counts if one of its values was renamed.
create unlogged table if not exists synapsedb.renamed_object (class oid not null, object oid not null);

-- Whether an object's current name differs from its name in the caller's snapshot; null if the snapshot does not contain it.
create or replace function synapsedb.has_new_name(class oid, object oid) returns boolean
language plpgsql stable set search_path = pg_catalog, pg_temp as $new$
begin
    return (select bool_or(starts_with((pg_identify_object(class, object, 0)).identity || '(',
            concat((select quote_ident(nspname) || '.' from pg_namespace where oid = namespace), quote_ident(name), '(')) is not true)
        from (select typnamespace, typname from pg_type where class = tableoid and oid = object and typarray <> 0
            union all select pronamespace, proname from pg_proc where class = tableoid and oid = object
            union all select null, nspname from pg_namespace where class = tableoid and oid = object
            union all select collnamespace, collname from pg_collation where class = tableoid and oid = object
            union all select relnamespace, relname from pg_class where class = tableoid and oid = object and relkind = 'S'
        ) named (namespace, name));
end
$new$;

create or replace function synapsedb.record_rename(class oid, object oid) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $record$
begin
    if current_setting('synapsedb.has_renamed', true) is distinct from 'on' and current_setting('transaction_isolation') = 'read committed' then
        delete from synapsedb.renamed_object where ctid = any (array(select ctid from synapsedb.renamed_object
            where not synapsedb.is_own_xid(xmin) and not synapsedb.is_changed_since(xmin, null,
                (select least(min(xact_start), now() - interval '1 hour') from pg_stat_get_activity(null)))
            for update skip locked));
    end if;
    insert into synapsedb.renamed_object values (class, object);
    perform set_config('synapsedb.has_renamed', 'on', true), synapsedb.note_ddl_change('last_rename');
end
$record$;

-- It is stable, so that it reads the catalogs as they were before the statement.
create or replace function synapsedb.note_rename() returns event_trigger
language plpgsql stable security definer set search_path = pg_catalog, pg_temp as $note$
begin
    if synapsedb.captures_ddl() and tg_tag <> 'ALTER DEFAULT PRIVILEGES' then
        perform synapsedb.record_rename(classid, objid) from pg_event_trigger_ddl_commands()
        where synapsedb.has_new_name(classid, objid) is not false
            or exists (select from pg_enum where enumtypid = objid and synapsedb.is_own_xid(nullif(xmax, '0')));
    end if;
end
$note$;

-- The dependencies that this transaction has recorded.
create or replace function synapsedb.own_dependencies() returns setof pg_catalog.pg_depend
language sql set search_path = pg_catalog, pg_temp set jit = off as $own$
    select * from pg_depend where case when age(xmin) <= 0 then synapsedb.is_own_xid(xmin) end
$own$;

-- An object that this transaction's DDL depends on, and that another transaction has renamed after `since`.
create or replace function synapsedb.changed_dependency(since timestamptz) returns text
language plpgsql set search_path = pg_catalog, pg_temp set jit = off as $changed$
begin
    -- own_dependencies() reads all of pg_depend.
    if current_setting('transaction_isolation') not in ('repeatable read', 'serializable')
        and not exists (select from synapsedb.renamed_object r where synapsedb.is_changed_since(r.xmin, null, since))
    then
        return null;
    end if;
    return (
        with direct (class, object) as materialized (
            select distinct refclassid, coalesce((select typelem from pg_type
                where (tableoid, oid) = (refclassid, refobjid) and typarray = 0 and typelem <> 0), refobjid)
            from synapsedb.own_dependencies()),
        used as materialized (table direct union select refclassid, refobjid from direct
            join pg_depend on (classid, objid, refclassid) = (class, object, 'pg_namespace'::regclass))
        select coalesce(pg_describe_object(class, object, 0), 'a dropped object') from used
        where case when current_setting('transaction_isolation') in ('repeatable read', 'serializable')
            -- The snapshot hides the entries of later transactions, but still has the previous names.
            then synapsedb.has_new_name(class, object) and (pg_identify_object(class, object, 0)).identity !~ '^pg_temp' is not false
                or exists (select from pg_enum where enumtypid = object and synapsedb.is_changed_since(null, xmax, since))
            else (class, object) in (select r.* from synapsedb.renamed_object r where synapsedb.is_changed_since(r.xmin, null, since)) end
        limit 1);
end
$changed$;

-- Default privileges that another transaction has changed after `since`, and that apply to an object of this transaction.
create or replace function synapsedb.changed_default_privileges(since timestamptz) returns text
language plpgsql set search_path = pg_catalog, pg_temp set jit = off as $changed$
begin
    if not exists (select from pg_default_acl a where synapsedb.is_changed_since(a.xmin, a.xmax, since)) then
        return null;
    end if;
    return (
        select format('the default privileges of role %s', a.defaclrole::regrole)
        from pg_default_acl a, synapsedb.own_dependencies() d, lateral (
            select case relkind when 'S' then 'S' when 'c' then 'T' else 'r' end, relowner from pg_class
                where (tableoid, oid) = (d.classid, d.objid)
            union all select 'f', proowner from pg_proc where (tableoid, oid) = (d.classid, d.objid)
            union all select 'T', typowner from pg_type where (tableoid, oid) = (d.classid, d.objid)) created (kind, owner)
        where synapsedb.is_changed_since(a.xmin, a.xmax, since) and d.refclassid = 'pg_namespace'::regclass
            and d.refobjid <> pg_my_temp_schema() and a.defaclnamespace in (0, d.refobjid) and a.defaclobjtype::text = kind
            -- The creator may have given the object away.
            and (a.defaclrole = owner
                or strpos(current_setting('synapsedb.ddl_roles', true), format('<%s>', pg_get_userbyid(a.defaclrole))) > 0)
        limit 1);
end
$changed$;

-- The catalogs do not show which privileges the DDL needed, or which default privileges were deleted, and an old
-- snapshot hides new default privileges. A superuser needs no privileges.
create or replace function synapsedb.warn_of_changed_privileges(since timestamptz) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $warn$
begin
    if synapsedb.is_marked_since('synapsedb.last_default_privileges', since) then
        perform synapsedb.warn_of_concurrent_ddl('default privileges were revoked concurrently with this DDL');
    elsif current_setting('transaction_isolation') in ('repeatable read', 'serializable')
        and synapsedb.is_marked_since('synapsedb.last_rename', since)
    then
        perform synapsedb.warn_of_concurrent_ddl('names or default privileges were changed concurrently with this DDL');
    elsif synapsedb.is_marked_since('synapsedb.last_revocation', since) then
        perform synapsedb.warn_of_concurrent_ddl('privileges were revoked concurrently with this DDL')
        where exists (select from pg_authid
            where not rolsuper and strpos(current_setting('synapsedb.ddl_roles', true), format('<%s>', rolname)) > 0);
    end if;
end
$warn$;

-- Called when a transaction with DDL commits. PostgreSQL does not lock a type, a function or a schema that DDL refers to.
create or replace function synapsedb.check_concurrent_ddl() returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $check$
declare
    started constant timestamptz :=
        to_timestamp(nullif(current_setting('synapsedb.first_ddl_us', true), '')::bigint / 1e6);
    has_markers constant boolean := coalesce(current_setting('synapsedb.ddl_markers', true), '') <> '';
    changed text;
begin
    if started is null and not has_markers then
        return true;
    elsif synapsedb.lock_ddl_commits(has_markers) and synapsedb.is_marked_since('synapsedb.last_rename', started) then
        -- Locking an object processes the pending cache invalidations.
        perform pg_get_object_address('schema', '{pg_catalog}', '{}');
        changed := coalesce(synapsedb.changed_dependency(started), synapsedb.changed_default_privileges(started));
    end if;
    if changed is not null then
        raise exception 'could not serialize access due to a concurrent change of %', changed using errcode = 'serialization_failure',
            detail = 'The other nodes could not repeat the DDL of this transaction. It was rolled back.', hint = 'Retry the transaction.';
    end if;
    perform synapsedb.warn_of_changed_privileges(started);
    if has_markers then
        perform synapsedb.set_ddl_markers();
    end if;
    return true;
end
$check$;

-- PostgreSQL alters the current definition of a table, but the event triggers read the catalogs with the transaction's snapshot.
create or replace function synapsedb.check_snapshot_of(tables oid[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $check$
declare
    stale constant regclass := (
        select member from (
            select unnest(synapsedb.with_descendants(tables)) union select relid from unnest(tables) t, pg_partition_tree(t)) f (member)
        where not exists (select from pg_attribute where attrelid = member and attnum = -1)
                and (pg_identify_object('pg_class'::regclass, member, 0)).type = 'table'
            or exists (select from pg_class where oid = member and synapsedb.is_changed_since(null, xmax, '-infinity'))
            or exists (select from pg_attribute where attrelid = member and synapsedb.is_changed_since(null, xmax, '-infinity'))
        limit 1);
begin
    if stale is not null then
        raise exception 'could not serialize access due to a concurrent change of table %', stale using errcode = 'serialization_failure',
            detail = 'The table was created, altered or truncated after this transaction took its snapshot. Nothing was changed.',
            hint = 'Retry the transaction.';
    end if;
end
$check$;

revoke all on function synapsedb.changed_dependency(timestamptz), synapsedb.check_concurrent_ddl(), synapsedb.has_new_name(oid, oid),
    synapsedb.record_rename(oid, oid), synapsedb.note_rename(), synapsedb.own_dependencies(),
    synapsedb.warn_of_changed_privileges(timestamptz),
    synapsedb.changed_default_privileges(timestamptz), synapsedb.check_snapshot_of(oid[]) from public;
