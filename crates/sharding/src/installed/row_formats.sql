-- A conversion changes the text of a table's rows without writing them, and gives the table a new *format*. Rows of different formats
-- must not meet in a statement or in a restore.

-- The tables whose rows in other shards this node must archive again. Not replicated.
create table if not exists synapsedb.stale_archive (relation regclass, format bigint, primary key (relation, format));

-- Sets the format on this node.
create or replace function synapsedb.set_format(target regclass, number bigint) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $set$
begin
    -- A starting backup waits for the holders of this lock.
    lock table synapsedb.stream_control in row exclusive mode;
    update synapsedb.placement set format = number where relation = target;
    perform synapsedb.archive_entry(target, jsonb_build_object('reset', -1, 'converted_at', now()));
    insert into synapsedb.stale_archive select target, number where synapsedb.is_archiving() on conflict do nothing;
end
$set$;

-- Sets a new format on all nodes.
create or replace function synapsedb.change_format(target regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $change$
declare
    number constant bigint := (select coalesce(format, 0) + 1 from synapsedb.placement where relation = target);
begin
    perform synapsedb.require_updated_agents(target), synapsedb.set_format(target, number),
        synapsedb.tell_statement('ALTER TABLE', format('select synapsedb.set_format(%L, %s)', target, number), current_user),
        set_config('synapsedb.has_converted', 'on', true);
end
$change$;

-- The file of a table, which then stays the same until the end of the transaction.
create or replace function synapsedb.lock_file(target regclass) returns oid language plpgsql
set search_path = pg_catalog, pg_temp as $lock$
begin
    execute format('lock table only %s in access share mode', target);
    return pg_relation_filenode(target);
end
$lock$;

-- The formats of the tables in the caller's snapshot, which would show no rows of a table that was rewritten later.
create or replace function synapsedb.row_formats(tables regclass[]) returns jsonb language plpgsql stable
set search_path = pg_catalog, pg_temp as $formats$
declare
    target regclass;
    formats jsonb := '[]';
begin
    if current_setting('synapsedb.has_converted', true) = 'on' then
        raise exception 'cannot use the shards of other nodes after a conversion in the same transaction'
            using errcode = 'feature_not_supported', hint = 'Commit the DDL first.';
    end if;
    foreach target in array tables loop
        if synapsedb.lock_file(target) <> (select relfilenode from pg_class where oid = target) then
            raise exception 'could not serialize access due to a concurrent rewrite of table %', target using errcode = 'serialization_failure';
        end if;
        formats := formats || to_jsonb(coalesce((select format from synapsedb.placement where relation = target), 0));
    end loop;
    return formats;
end
$formats$;

-- `expected` is the result of row_formats() on the calling node, or null if that runs an earlier release.
create or replace function synapsedb.check_row_formats(tables regclass[], expected jsonb) returns void language plpgsql stable
set search_path = pg_catalog, pg_temp as $check$
begin
    if synapsedb.row_formats(tables) <> expected then
        raise exception 'could not serialize access due to a concurrent conversion of table %', tables[1] using errcode = 'serialization_failure';
    end if;
end
$check$;

revoke all on function synapsedb.set_format(regclass, bigint), synapsedb.change_format(regclass) from public;
