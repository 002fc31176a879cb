-- Which nodes store the shards of a partially stored table (docs/decisions/060-partial-replicas.md). A placement changes like DDL,
-- so every node sees the change at the same point among the table's writes. A set of shards is a bigint with one bit each.

-- `nodes` is that of synapsedb_core::shard::placement::Placement. `columns` is the result of column_rules() at the last DDL.
-- `initial_values` has, by column number, the value that an added column has in older rows.
create table if not exists synapsedb.placement (
    relation regclass primary key,
    replicas integer,
    version bigint not null default 0,
    nodes jsonb not null default '{}',
    columns text[],
    initial_values jsonb not null default '{}'
);
-- See row_formats.sql. Null counts as zero.
call synapsedb.ensure_column('synapsedb.placement', 'format', 'bigint');
-- The backend and the start of the last CREATE INDEX CONCURRENTLY that had a trial run from this node.
call synapsedb.ensure_column('synapsedb.placement', 'builder', 'integer');
call synapsedb.ensure_column('synapsedb.placement', 'build_start', 'timestamptz');

create or replace function synapsedb.shard_set(bits jsonb) returns bigint language sql immutable
    return ((bits::numeric + 9223372036854775808) % 18446744073709551616 - 9223372036854775808)::bigint;

-- The shards that this node has completely, is receiving, and is deleting. An unlisted node is a copy of an unknown one.
create or replace function synapsedb.local_shards(target regclass, out stored bigint, out incoming bigint, out leaving bigint)
language plpgsql stable set search_path = pg_catalog, pg_temp as $local$
declare
    replica jsonb;
begin
    select case when (p.nodes -> n.node::text -> 'incarnation')::bigint = n.incarnation then p.nodes -> n.node::text end
    into replica from synapsedb.placement p, synapsedb.node n where p.relation = target and p.nodes <> '{}';
    stored := case when found then coalesce(synapsedb.shard_set(replica -> 'stored'), 0) else -1 end;
    incoming := coalesce(synapsedb.shard_set(replica -> 'target'), 0) & ~stored;
    leaving := coalesce(synapsedb.shard_set(replica -> 'present'), -1) & ~stored & ~incoming;
end
$local$;

-- The placements of all tables, as the agents read them.
create or replace function synapsedb.placements() returns jsonb language plpgsql stable set search_path = pg_catalog, pg_temp as $all$
begin
    return (select coalesce(jsonb_object_agg(relation::text, jsonb_build_object('replicas', replicas, 'version', version, 'nodes', nodes)), '{}')
        from synapsedb.placement);
end
$all$;

-- What an agent needs to select the changes of a table that this node stores; null for a table that all nodes store.
create or replace function synapsedb.row_filter(target regclass) returns jsonb language plpgsql stable
set search_path = pg_catalog, pg_temp as $filter$
begin
    return (select to_jsonb(synapsedb.local_shards(target)) || jsonb_build_object('key', a.attname, 'type', synapsedb.key_type(a.atttypid),
            'is_archived', synapsedb.is_archiving())
        from synapsedb.placement p join synapsedb.distribution d using (relation)
        join pg_attribute a on (a.attrelid, a.attnum) = (d.relation, d.key) where p.relation = target);
end
$filter$;

-- The text of a value, independent of the session's settings.
create or replace function synapsedb.canonical(value anyelement) returns text language plpgsql stable strict
set datestyle = iso set intervalstyle = postgres set timezone = utc set extra_float_digits = 3 set bytea_output = hex as $text$
begin
    return pg_catalog.format('%s', value);
end
$text$;

-- SQL for a row with this alias: its shard, its primary key, and that key as the text of an array. `parsed` is the key in the text `k`.
create or replace function synapsedb.row_sql(target regclass, alias text, out shard text, out key text, out key_text text, out parsed text)
language plpgsql stable set search_path = pg_catalog, pg_temp set quote_all_identifiers = on as $sql$
begin
    select format('synapsedb.shard_of(%s.%I)', alias, a.attname) into shard
    from synapsedb.distribution d join pg_attribute a on (a.attrelid, a.attnum) = (d.relation, d.key) where d.relation = target;
    select string_agg(format('%s.%I', alias, a.attname), ', ' order by n),
        'array[' || string_agg(format('synapsedb.canonical(%s.%I)', alias, a.attname), ', ' order by n) || ']::text collate "C"',
        string_agg(format('(k.k::text[])[%s]::%s', n, synapsedb.input_type(a.atttypid, a.atttypmod)), ', ' order by n)
    into key, key_text, parsed
    from pg_constraint c, unnest(c.conkey) with ordinality u (attnum, n), pg_attribute a
    where c.conrelid = target and c.contype = 'p' and (a.attrelid, a.attnum) = (target, u.attnum);
end
$sql$;

-- The columns of the primary key: each as a column of the row `t`, and as an element of `key`, an expression for a key's text.
create or replace function synapsedb.key_columns(target regclass, key text)
returns table (index oid, place integer, type oid, stored text, given text) language plpgsql stable
set search_path = pg_catalog, pg_temp as $columns$
begin
    return query select c.conindid, n::integer, a.atttypid, format('t.%I', a.attname) collate "default",
        format('(%s::text[])[%s]::%s', key, n, synapsedb.input_type(a.atttypid, a.atttypmod))
    from pg_constraint c, unnest(c.conkey) with ordinality u (attnum, n), pg_attribute a
    where c.conrelid = target and c.contype = 'p' and (a.attrelid, a.attnum) = (target, u.attnum);
end
$columns$;

-- A condition that the row `t` has the key in the text `k`.
create or replace function synapsedb.has_key(target regclass) returns text language plpgsql stable
set search_path = pg_catalog, pg_temp as $key$
begin
    return string_agg(synapsedb.index_equality(index, place, stored, given), ' and ') from synapsedb.key_columns(target, 'k.k');
end
$key$;

-- A condition that the shard in this SQL expression is in the set.
create or replace function synapsedb.in_shards(shard text, shards bigint) returns text language sql stable
    return pg_catalog.format('(%L::bigint >> %s & 1 <> 0)', shards, shard);

-- Stores new placements on this node. Each member of `changes` is named after a table; null removes its placement.
-- A change from before a restore keeps the nodes that the restore has chosen.
create or replace function synapsedb.set_placements(changes jsonb, restores integer) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $set$
declare
    tables constant regclass[] := array(select jsonb_object_keys(changes)::regclass);
    before constant bigint[] := array(select (synapsedb.local_shards(t)).stored from unnest(tables) t);
begin
    if restores < (select a.restores from synapsedb.shard_archive a) then
        changes := jsonb_object_agg(key, coalesce(synapsedb.placements() -> key, '{"version": 0, "nodes": {}}')
            || jsonb_build_object('replicas', value -> 'replicas')) from jsonb_each(changes);
    end if;
    perform synapsedb.run_with_lock_retries(null, null,
        format('lock table %s in share row exclusive mode', array_to_string(synapsedb.with_neighbors(tables)::regclass[], ', ')));
    delete from synapsedb.placement where changes -> relation::text = 'null';
    insert into synapsedb.placement
    select key::regclass, (value ->> 'replicas')::integer, (value -> 'version')::bigint, value -> 'nodes', synapsedb.column_rules(key::regclass)
    from jsonb_each(changes) where value <> 'null'
    on conflict (relation) do update set replicas = excluded.replicas, version = excluded.version, nodes = excluded.nodes;
    perform synapsedb.archive_entry(t, jsonb_build_object('reset', b & ~(synapsedb.local_shards(t)).stored)) from unnest(tables, before) u (t, b);
    -- Every change must name its shard, and carry the whole row to a node that lacks it.
    perform synapsedb.run_locally(format('alter table %s replica identity full', oid::regclass))
    from pg_class where oid = any (tables) and relreplident <> 'f';
    perform synapsedb.refresh_shard_triggers(synapsedb.with_neighbors(tables));
    perform synapsedb.refresh_guards();
    perform synapsedb.refresh_definitions(false) where not exists (select from synapsedb.placement where nodes = '{}');
end
$set$;

-- Stores new placements on all nodes. Does nothing if placements() no longer returns `expected`.
create or replace function synapsedb.change_placements(expected jsonb, changes jsonb) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $change$
begin
    if synapsedb.acquire_ddl_lock(false) is null then
        raise exception 'cannot change the placement of shards without a majority of the nodes' using errcode = 'lock_not_available';
    end if;
    -- The DDL lock does not exclude the transactions of the same node.
    perform from synapsedb.shard_archive for update;
    perform synapsedb.drain(synapsedb.with_neighbors(array(select jsonb_object_keys(changes)::regclass)), null, false);
    if synapsedb.placements() = expected then
        perform synapsedb.set_placements(changes, restores),
            synapsedb.tell_statement('ALTER TABLE', format('select synapsedb.set_placements(%L, %s)', changes, restores), current_user)
        from synapsedb.shard_archive;
    end if;
end
$change$;

-- The logical replication slots of users in this database.
create or replace function synapsedb.consumer_slots() returns setof name language sql stable set search_path = pg_catalog, pg_temp as $slots$
    select slot_name from pg_replication_slots where database = current_database() and slot_name !~ '^synapsedb'
$slots$;

-- Like distribute(relation, key), and stores each shard on `replicas` nodes, or on all if that is null.
create or replace function synapsedb.distribute(relation regclass, key text, replicas integer) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $invoker$
declare
    ignored text;
begin
    ignored := synapsedb.distribute_as(current_user, relation, key, replicas) as verified;
end
$invoker$;

create or replace function synapsedb.distribute_as(claimed name, relation regclass, key text, replicas integer) returns void language plpgsql
security definer set search_path = pg_catalog, pg_temp as $distribute$
#variable_conflict use_variable
declare
    caller constant name := synapsedb.verified_caller(claimed);
    known jsonb;
    dependent record;
begin
    perform synapsedb.require_table_owner(caller, relation);
    if replicas not between 2 and 64 then
        raise exception 'replicas must be between 2 and 64, or null for all nodes' using errcode = 'invalid_parameter_value';
    end if;
    perform from synapsedb.shard_archive for update;
    perform synapsedb.distribute_by(relation, key);
    known := synapsedb.placements();
    if replicas is not distinct from (known #>> array[relation::text, 'replicas'])::integer then
        return;
    end if;
    -- Equal keys of different tables stay together, so the number applies to every partially stored table.
    for dependent in
        select p.relation, p.replicas from synapsedb.placement p join pg_class c on c.oid = p.relation
        where p.replicas <> replicas and not pg_has_role(caller, c.relowner, 'usage')
    loop
        raise exception 'must be owner of table % to change its number of replicas', dependent.relation
            using errcode = 'insufficient_privilege',
                detail = 'The number applies to all partially stored tables of the database. Nothing was changed.',
                hint = format('Use replicas => %s, or a role with the privileges of all their owners.', dependent.replicas);
    end loop;
    perform synapsedb.change_placements(known, (
        select jsonb_object_agg(p.key, p.value || jsonb_build_object('replicas', replicas))
        from jsonb_each(jsonb_build_object(relation::text, '{"version": 0, "nodes": {}}'::jsonb) || known) p
        where p.key = relation::text or replicas is not null and p.value ->> 'replicas' is not null));
    perform synapsedb.require_updated_agents(relation) from pg_constraint k
    join synapsedb.placement parent on parent.relation = k.confrelid left join synapsedb.placement child on child.relation = k.conrelid
    where parent.replicas is not null and child.replicas is null and synapsedb.is_enforced(k);
    if not known ? relation::text then
        perform synapsedb.refuse_placement(relation, synapsedb.placement_obstacle(relation));
        perform synapsedb.check_serial_keys(relation);
        perform synapsedb.check_unvalidated(relation);
        for dependent in select * from synapsedb.consumer_slots() name loop
            raise exception 'table % cannot be stored partially: replication slot "%" would miss its changes', relation, dependent.name
                using errcode = 'feature_not_supported', detail = 'Nothing was changed.', hint = 'Drop the slot.';
        end loop;
    end if;
    for dependent in select distinct name from synapsedb.shard_dependents() where need = 'refused' and class = 'pg_proc'::regclass loop
        raise notice 'routine % may use a partially stored table, which the endpoints would refuse', quote_ident(dependent.name)
            using hint = 'If it uses only the rows of one key, call synapsedb.set_shard_local().';
    end loop;
end
$distribute$;

revoke all on function synapsedb.set_placements(jsonb, integer), synapsedb.change_placements(jsonb, jsonb) from public;
