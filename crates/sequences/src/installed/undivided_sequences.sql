-- A sequence that cycles or is very short is not divided among the nodes. The primary records its position in
-- synapsedb.sequence_taken, under its node ID plus 300000 and with is_called as `claimed`, so that it can continue after a failover.

-- Replaces the recorded positions. Each element is [[schema, name], last_value, is_called]; the value of an unused sequence is null.
create or replace function synapsedb.record_undivided_sequences(positions jsonb) returns void
language sql set search_path = pg_catalog, pg_temp as $record$
    with given (schema_name, sequence_name, node, upto, claimed) as (
        select p #>> '{0,0}', p #>> '{0,1}', (select node + 300000 from synapsedb.node), (p ->> 1)::bigint, (p -> 2)::boolean
        from jsonb_array_elements(positions) p),
    outdated as (
        delete from synapsedb.sequence_taken t where t.node > 300000 and (
            to_regclass(format('%I.%I', t.schema_name, t.sequence_name)) is null
            or exists (select from given g
                where (g.schema_name, g.sequence_name) = (t.schema_name, t.sequence_name) and (g.node <> t.node or g.upto is null))))
    insert into synapsedb.sequence_taken select * from given where upto is not null except table synapsedb.sequence_taken
    on conflict on constraint sequence_taken_pkey do update set upto = excluded.upto, claimed = excluded.claimed
$record$;

-- On the other nodes, advances the sequences to their recorded positions, which dumps and backups then contain.
create or replace function synapsedb.follow_undivided_sequences(targets oid[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $follow$
declare
    s record;
begin
    for s in
        select * from synapsedb.sequence_taken
        join pg_sequence on seqrelid = to_regclass(format('%I.%I', schema_name, sequence_name))
        where node > 300000 and seqrelid = any (targets) and upto between seqmin and seqmax
    loop
        execute format('select setval(tableoid, $1, $2) from %s where (last_value * $3, is_called) < ($1 * $3, $2)',
            s.seqrelid::regclass) using s.upto, s.claimed, s.seqincrement::numeric;
    end loop;
end
$follow$;

-- Continues a sequence whose former primary could not hand it over, and may have drawn values since its last record.
-- Returns whether a sequence without CYCLE may repeat such values, because no column shows them.
drop function if exists synapsedb.continue_undivided_sequence(oid);
create function synapsedb.continue_undivided_sequence(target oid) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $continue$
declare
    s constant pg_sequence := (select p from pg_sequence p where seqrelid = target);
    names constant text[] := (pg_identify_object_as_address('pg_class'::regclass, target, 0)).object_names;
    first constant numeric := case when s.seqincrement > 0 then s.seqmin else s.seqmax end;
    last constant bigint := case when s.seqincrement > 0 then s.seqmax else s.seqmin end;
    -- The new primary accepts no writes meanwhile.
    scanned_bytes constant bigint := 4 * 1024 * 1024;
    recorded record;
    own numeric;
    is_current boolean;
    -- The last value that counts as used.
    used numeric;
begin
    execute format('select last_value - case when is_called then 0 else $1 end from %s', target::regclass)
        into own using s.seqincrement::numeric;
    select upto::numeric - case when claimed then 0 else s.seqincrement end as used,
        node - 300000 = (select node from synapsedb.node) as is_own
    into recorded from synapsedb.sequence_taken where (schema_name, sequence_name) = (names[1], names[2]) and node > 300000
    order by upto * sign(s.seqincrement::numeric) desc;
    is_current := (recorded.is_own and (own - recorded.used) * s.seqincrement >= 0) is true;
    used := case when is_current then own else coalesce(recorded.used, own) end;
    if not s.seqcycle then
        while (last - used) / s.seqincrement between 1 and 65536
            and synapsedb.has_sequence_values(target, (used + s.seqincrement)::bigint, last, scanned_bytes)
        loop
            used := used + s.seqincrement;
        end loop;
        if not is_current and found and not synapsedb.has_sequence_values(target, s.seqmin, s.seqmax, scanned_bytes) then
            -- No column shows the position. PostgreSQL skips as many values after a crash.
            used := used + least(div(last - used, s.seqincrement), 32) * s.seqincrement;
        end if;
    elsif not is_current and (found or synapsedb.has_sequence_values(target, s.seqmin, s.seqmax, scanned_bytes)) then
        -- Rows of earlier cycles hide the position, so a sixteenth of the cycle is skipped, up to about a million values.
        used := used + least(div(last - first, 16.0 * s.seqincrement), 1048576) * s.seqincrement;
        if (used - last) * s.seqincrement > 0 then
            used := first + div(used - last, s.seqincrement) * s.seqincrement;
        end if;
    end if;
    if used <> own and used between s.seqmin and s.seqmax then
        perform setval(target, used::bigint);
    end if;
    return not s.seqcycle and not is_current and (last - used) / s.seqincrement >= 1
        and not exists (select from synapsedb.searchable_sequence_columns(target, scanned_bytes));
end
$continue$;

revoke all on function synapsedb.record_undivided_sequences(jsonb), synapsedb.follow_undivided_sequences(oid[]),
    synapsedb.continue_undivided_sequence(oid) from public;
