-- The values of unique columns that only their sequence keeps distinct across shards.
--
-- No index detects a duplicate in a partially stored table, so its sequences are guarded against setval() and RESTART.
-- A value must be within a run of this node, after the sequence's *mark*, and not yet in table drawn_value. Otherwise
-- inserts fail until the agent has moved the sequence to an unused block. A mark is itself a sequence, which is independent
-- of snapshots. Advisory lock (1398361620, OID of the guarded sequence) protects changes of the mark and the run.

-- The values after the mark that this node has inserted. Concurrent sessions insert theirs in any order, so the last value
-- alone would not reveal a repetition. Two tables can share a value.
create unlogged table if not exists synapsedb.drawn_value (
    sequence oid,
    relation oid,
    ordinal bigint,
    primary key (sequence, ordinal, relation)
);

-- A position of the sequence that will become its mark, and the time at which its values were last pruned.
call synapsedb.ensure_column('synapsedb.sequence', 'next_mark', 'bigint');
call synapsedb.ensure_column('synapsedb.sequence', 'pruned_at', 'timestamptz');

-- Maps the values of a sequence to ascending numbers, and back.
create or replace function synapsedb.ordinal_of(value bigint, increment bigint) returns bigint language sql immutable
    return case when increment > 0 then value else ~value end;

-- Whether this session has just drawn the value. No other node draws it, and a node that specifies it asks all owners.
create or replace function synapsedb.is_drawn(sequence oid, value bigint) returns boolean language plpgsql
set search_path = pg_catalog, pg_temp as $drawn$
begin
    return value is null or currval(sequence) = value;
exception when object_not_in_prerequisite_state then
    return false;
end
$drawn$;

-- The mark of a sequence; null unless the sequence is guarded.
create or replace function synapsedb.mark_of(sequence oid) returns regclass language sql stable
    return pg_catalog.to_regclass('pg_synapsedb.mark_' || sequence::text);

-- The value of a mark that rejects all inserts.
create or replace function synapsedb.closed_mark(increment bigint) returns bigint language sql immutable
    return case when increment > 0 then 9223372036854775807 else -9223372036854775808 end;

-- The value before the next one.
create or replace function synapsedb.used_value(sequence oid, out value bigint) language plpgsql
set search_path = pg_catalog, pg_temp as $used$
begin
    value := pg_sequence_last_value(sequence);
    if value is null then
        execute format('select greatest(least(last_value - (not is_called)::integer * sign(seqincrement::numeric), $1), -$1 - 1) '
            'from %s s join pg_sequence on seqrelid = s.tableoid', sequence::regclass) into value using 9223372036854775807;
    end if;
end
$used$;

-- Whether a position of the sequence is within this node's run, or just before it. A new sequence has no run yet.
create or replace function synapsedb.is_in_run(run synapsedb.sequence, used bigint) returns boolean language sql immutable
    return coalesce(used between symmetric (run).low - pg_catalog.sign((run).increment::numeric) and (run).high, true);

-- Whether only this node can have inserted a value, and table drawn_value would show that.
create or replace function synapsedb.is_tracked(run synapsedb.sequence, mark regclass, step bigint, used bigint, value bigint)
returns boolean language sql
    return mark is not null and synapsedb.is_in_run(run, used)
        and (value between symmetric (run).low and (run).high or ((run).previous_run @> value::numeric) is true) is not false
        and ((pg_catalog.pg_sequence_last_value(mark) - value::numeric) * step < 0) is true;

-- Whether the sequence is before a recorded value. The values in between may have been inserted without triggers.
create or replace function synapsedb.is_set_back(target oid, step bigint) returns boolean language plpgsql
set search_path = pg_catalog, pg_temp set enable_seqscan = off set enable_bitmapscan = off set jit = off as $back$
begin
    -- The snapshot precedes the reading of the position.
    return exists (select from synapsedb.drawn_value
        where sequence = target and ordinal > synapsedb.ordinal_of((select synapsedb.used_value(target)), step));
end
$back$;

-- Records a value that this session has drawn, and returns whether no node can have inserted it before.
drop function if exists synapsedb.accept_drawn(oid, bigint), synapsedb.accept_drawn(oid, bigint, boolean);
create or replace function synapsedb.accept_drawn(target regclass, sequence oid, value bigint, is_repeated boolean, out is_new boolean)
language plpgsql set search_path = pg_catalog, pg_temp as $accept$
declare
    mark constant regclass := synapsedb.mark_of(sequence);
    run synapsedb.sequence;
    step bigint;
    used bigint;
begin
    select * into run from synapsedb.sequence k where k.sequence = accept_drawn.sequence;
    step := coalesce(run.increment, (pg_sequence_parameters(sequence)).increment);
    -- The mark is read after this insert, because prune_drawn() advances the mark before it deletes.
    insert into synapsedb.drawn_value values (sequence, target, synapsedb.ordinal_of(value, step)) on conflict do nothing;
    is_repeated := is_repeated is true or not found or synapsedb.is_set_back(sequence, step);
    used := synapsedb.used_value(sequence);
    is_new := not is_repeated and synapsedb.is_tracked(run, mark, step, used, value);
    if is_new then
        return;
    end if;
    begin
        -- The agent may be moving the sequence.
        perform pg_advisory_xact_lock(1398361620, sequence::integer);
        select * into run from synapsedb.sequence k where k.sequence = accept_drawn.sequence;
        used := synapsedb.used_value(sequence);
        is_new := synapsedb.is_tracked(run, mark, step, used, value);
        if is_new and is_repeated or (pg_sequence_last_value(mark) - used::numeric) * step > 0 then
            is_new := false;
            perform setval(mark, synapsedb.closed_mark(step));
        end if;
        -- Rolling back the block releases the lock.
        raise sqlstate 'SY900';
    exception when sqlstate 'SY900' then
    end;
end
$accept$;

-- Rejects a value of a unique column that its sequence has not just returned.
create or replace function synapsedb.require_drawn(target regclass, sequence oid, value bigint) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $drawn$
declare
    setting constant text := format('synapsedb.drawn_%s_%s', target::oid, sequence);
    -- A restarted mark has a new file.
    use constant text := value::text || concat(' ', pg_relation_filenode(synapsedb.mark_of(sequence)));
    is_repeated constant boolean := use = current_setting(setting, true);
    reads constant text := 'synapsedb.sequence_reads_' || sequence;
begin
    -- A sequence that was set back can return the session's previous value. A repeated value is therefore known to be
    -- explicit only if the transaction has not read the sequence since its previous row.
    if not synapsedb.is_drawn(sequence, value)
        or is_repeated and current_setting(reads, true) = pg_stat_get_xact_blocks_fetched(sequence)::text
    then
        raise exception 'the value % for table % must come from sequence %', value, target, sequence::regclass
            using errcode = 'feature_not_supported', detail = 'The table is partially stored, so its uniqueness cannot be checked.',
            hint = 'Use the default of the column, or add the shard key to the constraint.';
    elsif value is not null and not synapsedb.accept_drawn(target, sequence, value, is_repeated) then
        -- A retry must draw again, and not from the session's cache. The rollback does not revert this.
        discard sequences;
        -- The agent checks the sequences after a transaction has taken an ID.
        perform pg_current_xact_id();
        raise exception 'the value % of sequence % might already exist in table %', value, sequence::regclass, target
            using errcode = 'serialization_failure', column = 'sequence',
            detail = 'The table is partially stored. The sequence was set back, has left the range of this node, '
                'or returned the value too long ago.',
            hint = 'Retry the transaction. The agent moves the sequence to unused values.';
    end if;
    perform set_config(setting, use, false), set_config(reads, pg_stat_get_xact_blocks_fetched(sequence)::text, true);
end
$drawn$;

-- Creates the marks of a table's sequences, if the table is partially stored.
create or replace function synapsedb.guard_sequences(target regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $guard$
declare
    s record;
begin
    for s in
        select distinct c.sequence, sign(seqincrement) as direction
        from synapsedb.placement p, synapsedb.cross_shard_constraints(p.relation, null) c join pg_sequence on seqrelid = c.sequence
        where p.relation = target
    loop
        if synapsedb.mark_of(s.sequence) is null then
            perform synapsedb.run_locally(format('create unlogged sequence pg_synapsedb.mark_%s increment %s '
                'minvalue -9223372036854775808 maxvalue 9223372036854775807', s.sequence, s.direction));
            perform setval(synapsedb.mark_of(s.sequence), synapsedb.used_value(s.sequence));
        elsif (pg_sequence_parameters(synapsedb.mark_of(s.sequence))).increment <> s.direction and synapsedb.captures_ddl() then
            perform synapsedb.refuse_placement(target, format('sequence %s would repeat its values', s.sequence::regclass));
        elsif not exists (select from pg_trigger where (tgrelid, tgname) = (target, 'synapsedb_restart_identity')) then
            -- The table shares its sequence, and its existing values are not recorded.
            perform pg_advisory_xact_lock(1398361620, s.sequence::integer);
            perform setval(mark, used) from synapsedb.mark_of(s.sequence) mark, synapsedb.used_value(s.sequence) used
            where (used::numeric - pg_sequence_last_value(mark)) * s.direction > 0;
        end if;
    end loop;
    -- The type is AFTER TRUNCATE.
    perform synapsedb.put_internal_trigger(target, 'synapsedb_restart_identity',
        case when found then synapsedb.shard_trigger_function('perform synapsedb.restart_marks(tg_relid);') end, 32);
end
$guard$;

-- After TRUNCATE ... RESTART IDENTITY, a sequence may repeat the values of this node's run, unless another table has them.
-- Otherwise it continues after its last inserted value. A rollback reverts both changes.
create or replace function synapsedb.restart_marks(target regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $restart$
declare
    s record;
begin
    for s in
        select distinct c.sequence, k as run, synapsedb.mark_of(c.sequence) as mark from synapsedb.cross_shard_constraints(target, null) c
        join pg_class r on r.oid = c.sequence and synapsedb.is_own_xid(r.xmin) left join synapsedb.sequence k using (sequence)
        where pg_sequence_last_value(c.sequence) is null
    loop
        if synapsedb.is_in_run(s.run, synapsedb.used_value(s.sequence))
            and not exists (select from synapsedb.sequence_columns() where sequence = s.sequence and relation <> target)
        then
            perform synapsedb.run_locally(format('alter sequence %s restart', s.mark));
            perform setval(s.mark, synapsedb.used_value(s.sequence));
            delete from synapsedb.drawn_value where sequence = s.sequence;
        else
            perform setval(s.sequence, case when is_used then marked else (s.run).low end, is_used)
            from synapsedb.ordinal_of(greatest(synapsedb.ordinal_of(pg_sequence_last_value(s.mark), (s.run).increment),
                    (select max(ordinal) from synapsedb.drawn_value where sequence = s.sequence)), (s.run).increment) marked,
                lateral (select marked between symmetric (s.run).low and (s.run).high) u (is_used)
            where marked <> synapsedb.closed_mark((s.run).increment);
        end if;
    end loop;
end
$restart$;

-- Locks a guarded sequence for the agent. Returns its run if the sequence must not continue at its position.
create or replace function synapsedb.misplaced_run(target oid) returns synapsedb.sequence language plpgsql
set search_path = pg_catalog, pg_temp as $misplaced$
begin
    if synapsedb.mark_of(target) is null then
        return null;
    end if;
    perform pg_advisory_xact_lock(1398361620, target::integer);
    return (select k from synapsedb.sequence k, synapsedb.used_value(target) used where k.sequence = target
        and (not synapsedb.is_in_run(k, used) or (pg_sequence_last_value(synapsedb.mark_of(target)) - used::numeric) * k.increment > 0));
end
$misplaced$;

-- Moves a sequence to a block of this node after both its position and the run. Without one, its inserts keep failing.
create or replace function synapsedb.leave_run(run synapsedb.sequence) returns void language plpgsql strict
set search_path = pg_catalog, pg_temp as $leave$
declare
    s constant pg_sequence := (select p from pg_sequence p where seqrelid = run.sequence);
    length constant numeric := synapsedb.block_length(s, (select sequence_stride from synapsedb.node));
    -- Clients keep drawing.
    used constant numeric := synapsedb.used_value(run.sequence) + div(length, 2) * s.seqincrement;
    first constant bigint := synapsedb.own_block_above(s, run.creator,
        case when (used - run.high) * s.seqincrement > 0 then used else run.high end, length);
begin
    if first is null then
        perform synapsedb.note_run(run.sequence, run.creator, run.low, run.high, run.watch);
        perform setval(synapsedb.mark_of(run.sequence), synapsedb.closed_mark(s.seqincrement));
        return;
    end if;
    perform synapsedb.begin_block(s, run.creator, first, length);
    perform setval(synapsedb.mark_of(run.sequence), first - sign(s.seqincrement)::integer);
end
$leave$;

-- Advances the mark to a position that the previous call has chosen, and deletes a batch of the values up to the mark.
-- The mark stays far enough behind the sequence for the values that sessions have drawn or cached.
create or replace function synapsedb.prune_drawn(run synapsedb.sequence, mark regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp set enable_seqscan = off set enable_bitmapscan = off set jit = off as $prune$
declare
    batch constant integer := 100000;
    kept constant numeric := 10000 + 1000 * (pg_sequence_parameters(run.sequence)).cache_size::numeric;
    horizon numeric;
    marked bigint;
    deleted bigint;
begin
    -- This also locks the mark.
    if (synapsedb.misplaced_run(run.sequence)).sequence is not null then
        return;
    end if;
    marked := pg_sequence_last_value(mark);
    horizon := synapsedb.used_value(run.sequence) - kept * run.increment;
    if (run.next_mark::numeric - marked) * run.increment > 0 and (horizon - run.next_mark) * run.increment >= 0 then
        marked := setval(mark, run.next_mark);
    end if;
    delete from synapsedb.drawn_value where ctid = any (array(select ctid from synapsedb.drawn_value
        where sequence = run.sequence and ordinal <= synapsedb.ordinal_of(marked, run.increment) limit batch));
    get diagnostics deleted = row_count;
    update synapsedb.sequence set pruned_at = now(), next_mark = case when (horizon - marked) * increment > 0 then horizon end
    where sequence = run.sequence and deleted < batch;
-- DDL on one sequence must not delay the maintenance of the others.
exception when lock_not_available then
end
$prune$;

-- Drops the marks that are no longer needed, closes those that a crash has erased, reopens the closed ones,
-- and advances the others.
-- execute_sequence_plan() handles a sequence outside its run, because the other nodes must move too.
create or replace function synapsedb.maintain_marks() returns void language plpgsql
set search_path = pg_catalog, pg_temp as $maintain$
declare
    m record;
begin
    for m in
        select c.oid::regclass as mark, guarded, k as run from pg_class c
        cross join lateral cast(substring(relname from '^mark_(\d{1,10})$') as bigint) guarded
        left join synapsedb.sequence k on k.sequence::bigint = guarded
        where relname between 'mark_0' and 'mark_:' and relnamespace = 'pg_synapsedb'::regnamespace
    loop
        if not exists (select from synapsedb.sequence_columns() c join synapsedb.placement p on p.relation = c.relation
            where c.sequence = m.guarded::oid)
        then
            perform synapsedb.run_locally(format('drop sequence %s', m.mark));
            delete from synapsedb.drawn_value where sequence = m.guarded::oid;
            continue;
        end if;
        -- The sequence may have been set back before the crash.
        if pg_sequence_last_value(m.mark) is null then
            perform pg_advisory_xact_lock(1398361620, m.guarded::oid::integer);
            perform setval(m.mark,
                case when (m.run).low is null then synapsedb.used_value(m.guarded) else synapsedb.closed_mark((m.run).increment) end);
        end if;
        if pg_sequence_last_value(m.mark) = synapsedb.closed_mark((m.run).increment) then
            perform synapsedb.leave_run(synapsedb.misplaced_run(m.guarded))
            where synapsedb.is_in_run(m.run, synapsedb.used_value(m.guarded));
        elsif (m.run).sequence is not null and (now() - (m.run).pruned_at between '0' and '1 min') is not true then
            perform synapsedb.prune_drawn(m.run, m.mark);
        end if;
    end loop;
end
$maintain$;

revoke all on function synapsedb.is_drawn(oid, bigint), synapsedb.accept_drawn(regclass, oid, bigint, boolean),
    synapsedb.guard_sequences(regclass), synapsedb.restart_marks(regclass), synapsedb.misplaced_run(oid),
    synapsedb.leave_run(synapsedb.sequence), synapsedb.prune_drawn(synapsedb.sequence, regclass),
    synapsedb.is_set_back(oid, bigint), synapsedb.maintain_marks() from public;
