-- Loads the last version of each row from the entries of shard_archive.sql. Versions are ordered by the position of their commit,
-- then by that of their entry, then by their place in it. The objects are not temporary, because as_owner() would discard them.

create unlogged table synapsedb.restore_wanted (relation oid, shards bigint, shard_key text, key_type text, primary_key text[]);
-- A row with `reset` precedes the rows of the same position. `value` maps column numbers to text, and is null for a deletion.
create unlogged table synapsedb.restore_version (relation oid, commit bigint, entry bigint, place bigint, reset bigint, shard integer,
    key text collate "C", value jsonb, converted_at timestamptz);
create unlogged table synapsedb.restore_committed (entry bigint, commit bigint);
-- Entries that name their position count once the reset that ends them has committed. Those of the backup have entry zero.
create view synapsedb.restore_valid as
    select relation, case when v.commit is null then array[c.commit, entry, place] else array[v.commit, 0, place] end as position,
        reset, shard, key, value, converted_at
    from synapsedb.restore_version v left join synapsedb.restore_committed c using (entry)
    where entry = 0 or c.commit is not null and (v.commit is null or (relation, v.commit) in (
        select relation, r.commit from synapsedb.restore_version r join synapsedb.restore_committed using (entry) where reset is not null));

create function synapsedb.want_shards(shards bigint) returns void language sql set search_path = pg_catalog, pg_temp as $want$
    insert into synapsedb.restore_wanted
    select relation, shards & ~(synapsedb.local_shards(relation)).stored, d.key, synapsedb.row_filter(relation) ->> 'type', c.conkey
    from synapsedb.placement join synapsedb.distribution d using (relation) join pg_constraint c on c.conrelid = relation and contype = 'p'
$want$;

create function synapsedb.stage_entries(positions bigint[], texts text[], entries bigint[], commits bigint[]) returns void
language sql set search_path = pg_catalog, pg_temp as $stage$
    insert into synapsedb.restore_committed select * from unnest(entries, commits);
    insert into synapsedb.restore_version
    select w.relation, e.position, u.entry, coalesce(r.place, 0), e.reset, s.shard,
        array(select value ->> k from unnest(w.primary_key) k)::text, case when r.is_present then value end, e.converted_at
    from unnest(positions, texts) u (entry, body)
    cross join jsonb_to_record(body::jsonb) e (relation oid, position bigint, reset bigint, columns text[], rows jsonb, converted_at timestamptz)
    join synapsedb.restore_wanted w using (relation)
    left join lateral (select place, (r -> 0)::boolean as is_present, jsonb_object(e.columns, array(select jsonb_array_elements_text(r -> 1))) as value
        from jsonb_array_elements(e.rows) with ordinality a (r, place) offset 0) r on true,
    -- The table can have had another key before its last reset.
    lateral (select case when w.key_type = 'text' or k is null then synapsedb.shard_of(k)
        when w.key_type = 'uuid' and k ~ '^[0-9a-f]{8}(-[0-9a-f]{4}){4}[0-9a-f]{8}$' then synapsedb.shard_of(k::uuid)
        when k ~ '^-?[0-9]{1,19}$' then synapsedb.shard_of(k::bigint) end from jsonb_extract_path_text(value, w.shard_key) k) s (shard)
    where r.is_present is not true or w.shards >> s.shard & 1 = 1
$stage$;

create function synapsedb.load_shards(placements jsonb) returns void language plpgsql set search_path = pg_catalog, pg_temp as $load$
declare
    t record;
    rows jsonb;
    checks integer;
begin
    analyze synapsedb.restore_version, synapsedb.restore_committed;
    create unlogged table synapsedb.restore_start as select distinct on (1, 2) relation, n as shard, position, converted_at
    from synapsedb.restore_valid, generate_series(0, 63) n where reset is not null and reset >> n & 1 = 1 order by 1, 2, 3 desc;
    for t in select relation::regclass, converted_at from synapsedb.restore_start join synapsedb.restore_wanted using (relation)
        where converted_at is not null and shards >> shard & 1 = 1
    loop
        raise exception 'table % was converted at %, and its shards had not been archived again; choose an earlier or a later recovery target',
            t.relation, t.converted_at;
    end loop;
    for t in select p.relation, p.initial_values, w.shards, c.* from synapsedb.placement p
        join synapsedb.restore_wanted w on w.relation = p.relation, synapsedb.stored_columns(p.relation) c
    loop
        if t.shards & ~(select coalesce(bit_or(1::bigint << shard), 0) from synapsedb.restore_start where relation = t.relation) <> 0 then
            raise exception 'the backup lacks shards of table %; choose another recovery target', t.relation;
        end if;
        -- An old row need not satisfy a check that uses the time or a replaced function. Earlier releases cannot suspend checks.
        checks := (select relchecks from pg_class where oid = t.relation and to_regproc('synapsedb.override_relation') is not null);
        if checks > 0 then
            perform synapsedb.override_relation(t.relation, checks => 0);
        end if;
        for rows in
            select jsonb_agg(jsonb_build_array(true, v)) from (
                select v, sum(pg_column_size(v)) over (rows unbounded preceding) as bytes
                from (select distinct on (key) * from synapsedb.restore_valid where relation = t.relation and reset is null order by key, position desc) last
                join synapsedb.restore_start s using (relation, shard), lateral (select t.initial_values || value as filled offset 0) f,
                    lateral (select array(select filled ->> n::text from unnest(t.numbers) n) as v offset 0) listed
                where value is not null and last.position > s.position) sized
            group by bytes / 1000000
        loop
            perform synapsedb.replace_rows(jsonb_build_array(jsonb_build_object('table', t.relation, 'columns', t.names, 'rows', rows)));
        end loop;
        if checks > 0 then
            perform synapsedb.override_relation(t.relation, checks => checks);
        end if;
    end loop;
    update synapsedb.placement set nodes = placements -> relation::text -> 'nodes';
    drop table synapsedb.restore_wanted, synapsedb.restore_version, synapsedb.restore_committed, synapsedb.restore_start cascade;
    drop function synapsedb.want_shards, synapsedb.stage_entries, synapsedb.load_shards;
end
$load$
