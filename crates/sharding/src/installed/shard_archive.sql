-- A node that archives its WAL also writes the changes of the shards that it lacks there, as logical messages. A message is an
-- *entry*: a JSON object with the OID of a `relation`, and either `reset`, the shards whose earlier entries are obsolete, or `rows`
-- of the form [exists, [values]] with the numbers of their `columns`. A backup stores the initial rows as entries too.
-- After a reset with `converted_at`, the shards cannot be restored until the agent has archived their rows again. Like those of a
-- backup, these entries have the `position` at which it started to read them, and end with a reset.

-- Any role can emit a message, so entries carry `secret`. `restores` counts the restores that this database has undergone.
create table if not exists synapsedb.shard_archive (
    secret uuid primary key default pg_catalog.gen_random_uuid(),
    restores integer not null default 0
);
insert into synapsedb.shard_archive select where not exists (select from synapsedb.shard_archive);

create or replace function synapsedb.is_archiving() returns boolean language plpgsql stable set search_path = pg_catalog, pg_temp as $is$
begin
    return exists (select from pg_get_replication_slots() where slot_name = 'synapsedb_archive');
end
$is$;

create or replace function synapsedb.archive_entry(target regclass, entry jsonb) returns void language plpgsql strict
set search_path = pg_catalog, pg_temp as $entry$
begin
    perform pg_logical_emit_message(true, 'synapsedb.rows', (entry || jsonb_build_object('relation', target::oid, 'secret', secret))::text)
    from synapsedb.shard_archive where synapsedb.is_archiving();
end
$entry$;

create or replace function synapsedb.stored_columns(target regclass, out numbers smallint[], out names text[]) language plpgsql stable
set search_path = pg_catalog, pg_temp as $columns$
begin
    select array_agg(attnum order by attnum), array_agg(attname order by attnum) into numbers, names
    from pg_attribute where attrelid = target and attnum > 0 and not attisdropped and attgenerated = '';
end
$columns$;

-- The rows `t` that satisfy a condition, as the `rows` of entries of about a megabyte.
create or replace function synapsedb.entry_rows(target regclass, names text[], condition text) returns setof jsonb language plpgsql
set search_path = pg_catalog, pg_temp
set datestyle = iso set intervalstyle = postgres set timezone = utc set extra_float_digits = 3 set bytea_output = hex as $rows$
begin
    return query select jsonb_agg(jsonb_build_array(true, v)) from (
        select v, sum(pg_column_size(v)) over (rows unbounded preceding) as bytes
        from synapsedb.call_as(synapsedb.role_for(array[target], true), null, format('select array[%s] from only %s t where %s',
            (select string_agg(format('case num_nulls(t.%I) when 0 then concat(t.%1$I) end collate "default"', name), ', ') from unnest(names) name),
            target, condition), 'v text[]') as r (v text[])) sized
    group by bytes / 1000000;
end
$rows$;

-- Archives the rows `t` that satisfy a condition, before this node deletes its copies.
create or replace function synapsedb.archive_rows(target regclass, condition text) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $archive$
begin
    perform synapsedb.archive_entry(target, jsonb_build_object('columns', c.numbers, 'rows', rows))
    from synapsedb.stored_columns(target) c, synapsedb.entry_rows(target, c.names, condition) rows where synapsedb.is_archiving();
end
$archive$;

-- Archives what the current transaction has written to the shards of other nodes.
create or replace function synapsedb.archive_written(target regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $written$
declare
    keys text[];
begin
    -- A starting backup waits for the holders of this lock.
    lock table synapsedb.stream_control in row exclusive mode;
    for keys in
        select array_agg(key) from (select key, row_number() over () as n from synapsedb.borrowed_row
            where (xid, relation) = (pg_current_xact_id(), target) and is_written and synapsedb.is_archiving()) written
        group by n / 10000
    loop
        perform synapsedb.archive_entry(target, jsonb_build_object('columns', conkey,
            'rows', array(select jsonb_build_array(false, k::text[]) from unnest(keys) k)))
        from pg_constraint where conrelid = target and contype = 'p';
        perform synapsedb.archive_rows(target, synapsedb.has_keys(target, keys));
    end loop;
end
$written$;

-- On a replica, returns the key after which to continue, or an empty string, followed by the next entries for a backup.
create or replace function synapsedb.export_rows(target regclass, shards bigint, export jsonb) returns setof text language plpgsql
set search_path = pg_catalog, pg_temp as $export$
declare
    range constant record := synapsedb.next_key_range(target, export ->> 'after');
begin
    return next coalesce(range.through, '');
    return query select (export -> 'entry' || jsonb_build_object('rows', rows))::text
    from synapsedb.entry_rows(target, array(select jsonb_array_elements_text(export -> 'names')),
        range.condition || ' and ' || synapsedb.in_shards((synapsedb.row_sql(target, 't')).shard, shards)) rows;
end
$export$;

revoke all on function synapsedb.archive_entry(regclass, jsonb), synapsedb.entry_rows(regclass, text[], text),
    synapsedb.archive_rows(regclass, text), synapsedb.archive_written(regclass), synapsedb.export_rows(regclass, bigint, jsonb) from public;
