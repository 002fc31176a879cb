-- Rejects DDL whose meaning a concurrent transaction on the same node has changed. The other nodes repeat the transactions in
-- commit order, where the statement would fail or have another effect.

-- When the last transaction that renamed an object or changed default privileges committed, in microseconds.
create unlogged sequence if not exists synapsedb.last_rename;

-- Whether a transaction that committed after `since` has written this version of a catalog row, or replaced it.
create or replace function synapsedb.is_changed_since(writer xid, replacer xid, since timestamptz) returns boolean
language sql volatile return coalesce(since < greatest(
    pg_catalog.pg_xact_commit_timestamp(nullif(writer, '0')), pg_catalog.pg_xact_commit_timestamp(nullif(replacer, '0'))), false);

create or replace function synapsedb.note_rename() returns event_trigger
language plpgsql set search_path = pg_catalog, pg_temp as $note$
declare
    stack text;
begin
    get diagnostics stack = pg_context;
    if tg_tag = 'ALTER DEFAULT PRIVILEGES' or concat(left(current_query(), 1000000), stack) ~* 'rename|set[[:space:]]+schema' then
        stack := set_config('synapsedb.has_renamed', 'on', true);
    end if;
end
$note$;

-- An object that this transaction's DDL depends on, and that another transaction has changed after `since`.
create or replace function synapsedb.changed_dependency(since timestamptz) returns text
language plpgsql set search_path = pg_catalog, pg_temp set jit = off as $changed$
begin
    return (
        with recent as materialized (select xmin, refclassid, refobjid from pg_depend where age(xmin) <= 0),
        used as materialized (select distinct refclassid as class, refobjid as object from recent where synapsedb.is_own_xid(xmin)),
        versions as materialized (
            select class, object, v.* from used cross join lateral (
                select xmin, xmax from pg_type where class = tableoid and oid = object
                union all select xmin, xmax from pg_enum where class = 'pg_type'::regclass
                    and enumtypid in (object, (select typelem from pg_type where oid = object))
                union all select xmin, xmax from pg_proc where class = tableoid and oid = object
                union all select xmin, xmax from pg_namespace where class = tableoid and oid = object
                union all select xmin, xmax from pg_collation where class = tableoid and oid = object
                union all select xmin, xmax from pg_class where class = tableoid and oid = object and relkind = 'S'
                union all select xmin, xmax from pg_default_acl
                    where class = 'pg_namespace'::regclass and defaclnamespace in (0, object)) v (writer, replacer))
        select pg_describe_object(class, object, 0) from versions where synapsedb.is_changed_since(writer, replacer, since) limit 1);
end
$changed$;

-- Called when a transaction with DDL commits. PostgreSQL does not lock a type, a function or a schema that DDL refers to.
create or replace function synapsedb.check_concurrent_ddl() returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $check$
declare
    started_us constant bigint := nullif(current_setting('synapsedb.first_ddl_us', true), '');
    -- The sequence is set shortly before the commit.
    margin_us constant bigint := 1000000;
    changed text;
begin
    if pg_sequence_last_value('synapsedb.last_rename'::regclass) + margin_us > started_us then
        changed := synapsedb.changed_dependency(to_timestamp(started_us / 1e6));
    end if;
    if changed is not null then
        raise exception 'could not serialize access due to a concurrent change of %', changed using errcode = 'serialization_failure',
            detail = 'The other nodes could not repeat the DDL of this transaction. It was rolled back.', hint = 'Retry the transaction.';
    elsif current_setting('synapsedb.has_renamed', true) = 'on' then
        perform setval('synapsedb.last_rename', (extract(epoch from clock_timestamp()) * 1e6)::bigint);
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

revoke all on function synapsedb.changed_dependency(timestamptz), synapsedb.check_concurrent_ddl(),
    synapsedb.check_snapshot_of(oid[]) from public;
