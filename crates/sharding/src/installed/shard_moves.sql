-- Copies shards to their new replicas, and deletes them from the former ones. The owner copies a row by updating it without a
-- change, so that the copy has its place among the other writes. Every row that a node has of a moving shard is current.

-- How far the shards have been copied for the placement with this version. Replicated together with the rows.
create table if not exists synapsedb.copy_progress (
    version bigint,
    shard integer,
    after text,
    is_done boolean not null,
    primary key (version, shard)
);

-- The shards that are being copied.
call synapsedb.ensure_view('synapsedb.shard_copies', $query$
    select p.relation, s.shard, p.version, c.after, coalesce(c.is_done, false) as is_done
    from synapsedb.placement p cross join pg_catalog.generate_series(0, 63) s (shard)
    left join synapsedb.copy_progress c on (c.version, c.shard) = (p.version, s.shard)
    where exists (select from pg_catalog.jsonb_each(p.nodes)
        where (synapsedb.shard_set(value -> 'target') & ~synapsedb.shard_set(value -> 'stored')) >> s.shard & 1 = 1) $query$);

call synapsedb.ensure_view('synapsedb.shard_replicas', $query$
    select p.relation, s.shard, n.key::integer as node,
        case when not f.is_target then 'leaving' when f.is_stored then 'stored' else 'copying' end as state
    from synapsedb.placement p, pg_catalog.jsonb_each(p.nodes) n, pg_catalog.generate_series(0, 63) s (shard), lateral (
        select synapsedb.shard_set(n.value -> 'target') >> s.shard & 1 = 1 as is_target,
            synapsedb.shard_set(n.value -> 'stored') >> s.shard & 1 = 1 as is_stored) f
    where synapsedb.shard_set(n.value -> 'present') >> s.shard & 1 = 1 $query$);
grant select on synapsedb.shard_replicas to public;

-- Conditions for disjoint ranges of the primary key's index. Together they select the rows `t` after a key, or else up to and including
-- it; all rows for a null key. A row comparison has only one operator name, which is not enough for types of different schemas.
create or replace function synapsedb.key_ranges(target regclass, key text, is_after boolean) returns setof text language plpgsql stable
set search_path = pg_catalog, pg_temp as $ranges$
declare
    s constant record := synapsedb.row_sql(target, 't');
    comparison constant text := case when is_after then '>' else '<' end;
    prefix text := 'true';
    c record;
begin
    if key is null then
        return next 'true';
    elsif not exists (select from synapsedb.key_columns(target, '') where type >= 16384) then
        return next format('(%s) %s (%s)', s.key, case when is_after then '>' else '<=' end,
            replace(s.parsed, '(k.k::', '(' || quote_literal(key) || '::'));
    else
        for c in select * from synapsedb.key_columns(target, quote_literal(key)) order by place loop
            -- A GiST index has no order, but its types have a built-in one.
            return next format('%s and %s%s %s %s%3$s', prefix, c.stored, synapsedb.index_cast(c.index, c.place),
                coalesce(synapsedb.index_operator(c.index, c.place, comparison), comparison), c.given);
            prefix := prefix || ' and ' || synapsedb.index_equality(c.index, c.place, c.stored, c.given);
        end loop;
        return query select prefix where not is_after;
    end if;
end
$ranges$;

-- A condition for the next rows `t` after a key, about a megabyte at most. `through` is their last key; null at the end of the table.
create or replace function synapsedb.next_key_range(target regclass, after text, out condition text, out through text) language plpgsql
set search_path = pg_catalog, pg_temp as $range$
declare
    s constant record := synapsedb.row_sql(target, 't');
    candidates text;
    rows constant bigint := (select case when reltuples > 0 then least(2000, 1e6 * reltuples / greatest(pg_table_size(oid), 1)) else 500 end
        from pg_class where oid = target);
begin
    select string_agg(format('(select %s from only %s t where %s order by %1$s limit %4$s)', s.key, target, low, rows + 1), ' union all ')
    into candidates from synapsedb.key_ranges(target, after, true) low;
    select k into through from synapsedb.as_owner(array[target::text],
        format('select %s from (select * from (%s) t order by %s offset %s limit 1) t', s.key_text, candidates, s.key, rows),
        'k text', false, false, synapsedb.table_search_path(target)) as r (k text);
    select '(' || string_agg(low || ' and ' || high, ' or ') || ')' into condition
    from synapsedb.key_ranges(target, after, true) low, synapsedb.key_ranges(target, through, false) high;
end
$range$;

-- Copies the next rows of the shards that this node owns. Returns whether there was anything to do.
create or replace function synapsedb.copy_next_rows(target regclass) returns boolean language plpgsql
set search_path = pg_catalog, pg_temp as $copy$
declare
    batch record;
    range record;
begin
    execute format('lock table only %s in row exclusive mode', target);
    select version, after, array_agg(shard) as list, bit_or(1::bigint << shard) as shards into batch from synapsedb.shard_copies
    where relation = target and not is_done and (synapsedb.local_shards(target)).stored >> shard & 1 = 1 and synapsedb.owns_shard(shard)
    group by version, after limit 1;
    if not found then
        return false;
    end if;
    range := synapsedb.next_key_range(target, batch.after);
    perform from synapsedb.as_owner(array[target::text], format('update only %s t set %I = t.%2$I where %3$s and %4$s', target,
            (select attname from pg_attribute where attrelid = target and attnum > 0 and not attisdropped and attgenerated = ''
                and attidentity <> 'a' order by attlen < 0 limit 1),
            range.condition, synapsedb.in_shards((synapsedb.row_sql(target, 't')).shard, batch.shards)),
        null, false, false, synapsedb.table_search_path(target)) as r (n bigint);
    insert into synapsedb.copy_progress select batch.version, unnest(batch.list), range.through, range.through is null
    on conflict (version, shard) do update set after = excluded.after, is_done = excluded.is_done;
    perform synapsedb.commit_as_endpoint();
    return true;
end
$copy$;

-- Makes the agent's transaction wait for a quorum, and an orphan if its node fails first.
create or replace function synapsedb.commit_as_endpoint() returns void language sql set search_path = pg_catalog, pg_temp as $endpoint$
    select pg_logical_emit_message(true, 'synapsedb.endpoint', set_config('synchronous_commit', 'on', true))
$endpoint$;

-- Deletes the next rows of the shards that are leaving this node. Returns the key after which to continue; null at the end.
create or replace function synapsedb.delete_next_rows(target regclass, after text) returns text language plpgsql
set search_path = pg_catalog, pg_temp as $delete$
declare
    condition text;
    range record;
begin
    execute format('lock table only %s in row exclusive mode', target);
    range := synapsedb.next_key_range(target, after);
    -- The locks order the archived rows before their next versions.
    select format('ctid = any (%L::tid[])', array_agg(place)) into condition
    from synapsedb.as_owner(array[target::text], format('select ctid from only %s t where %s and %s for update', target, range.condition,
            synapsedb.in_shards((synapsedb.row_sql(target, 't')).shard, (synapsedb.local_shards(target)).leaving)),
        'place tid', false, false, synapsedb.table_search_path(target)) as r (place tid);
    perform synapsedb.archive_rows(target, condition), synapsedb.control_stream('pause');
    perform from synapsedb.as_owner(array[target::text], format('delete from only %s where %s', target, condition),
        null, false, false, synapsedb.table_search_path(target)) as r (n bigint);
    perform synapsedb.control_stream('resume');
    return range.through;
end
$delete$;

-- Sets rows whether or not they exist. Each batch has a `table`, its `columns`, and `rows` of the form [exists, [values]].
-- Its `archived` rows are only written to the WAL.
create or replace function synapsedb.replace_rows(batches jsonb) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $replace$
declare
    batch jsonb;
    target regclass;
    names text[];
    key integer[];
    last record;
    statement text;
begin
    for batch in select jsonb_array_elements(batches) loop
        target := batch ->> 'table';
        names := array(select jsonb_array_elements_text(batch -> 'columns'));
        perform synapsedb.archive_entry(target, jsonb_build_object('rows', batch -> 'archived', 'columns', array(
            select (select attnum from pg_attribute where (attrelid, attname) = (target, name::name)) from unnest(names) name)))
        where batch -> 'archived' <> '[]';
        continue when batch -> 'rows' = '[]';
        key := array(select array_position(names, a.attname::text collate "default") - 1
            from pg_constraint c, unnest(c.conkey) with ordinality u (attnum, n), pg_attribute a
            where c.conrelid = target and c.contype = 'p' and (a.attrelid, a.attnum) = (target, u.attnum) order by n);
        select array_agg(k) as keys, array_agg(array(select jsonb_array_elements_text(r -> 1))::text) filter (where (r -> 0)::boolean) as rows
        into last from (select distinct on (1) array(select r -> 1 ->> place from unnest(key) place)::text collate "C" as k, r
            from jsonb_array_elements(batch -> 'rows') with ordinality e (r, n) order by 1, n desc) versions;
        foreach statement in array array[format('delete from only %s where %s', target, synapsedb.has_keys(target, last.keys)), (
            select format('insert into %s (%s) overriding system value select %s from (select unnest(%L::text[])::text[] as v offset 0) given',
                target, string_agg(quote_ident(name), ', '),
                string_agg(format('v[%s]::%s', n, synapsedb.assignment_type(atttypid, atttypmod)), ', '), last.rows)
            from unnest(names) with ordinality u (name, n) join pg_attribute on (attrelid, attname) = (target, name::name)
            where attgenerated = '')]
        loop
            perform from synapsedb.as_owner(array[target::text], statement, null, false, false, synapsedb.table_search_path(target)) as r (n bigint);
        end loop;
    end loop;
end
$replace$;

-- Empties the tables of which a new node stores no shard yet.
create or replace function synapsedb.truncate_unstored() returns void language plpgsql set search_path = pg_catalog, pg_temp as $truncate$
declare
    tables constant regclass[] := array(select relation from synapsedb.placement where nodes <> '{}');
begin
    -- TRUNCATE searches for referencing tables only if a table has triggers.
    perform synapsedb.override_relation(t, has_triggers => false) from unnest(tables) t;
    execute coalesce((select 'truncate ' || string_agg('only ' || t, ', ') from unnest(tables) t), '');
    perform synapsedb.override_relation(t, has_triggers => true) from unnest(tables) t;
end
$truncate$;

revoke all on function synapsedb.truncate_unstored() from public;
revoke all on function synapsedb.copy_next_rows(regclass), synapsedb.delete_next_rows(regclass, text), synapsedb.replace_rows(jsonb),
    synapsedb.commit_as_endpoint() from public;
