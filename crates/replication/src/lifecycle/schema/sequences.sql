-- Sequences stay as they were declared, on every node. Their numbers are dealt out in blocks: core::sequence says how, and
-- decides when a sequence moves to others; here is what must be known when one is made.

-- Who made the sequence, the run of blocks in which it was left, and the number from which on it is looked at again.
call synapsedb.ensure_column('synapsedb.sequence', 'creator', 'integer');
call synapsedb.ensure_column('synapsedb.sequence', 'low', 'bigint');
call synapsedb.ensure_column('synapsedb.sequence', 'high', 'bigint');
call synapsedb.ensure_column('synapsedb.sequence', 'watch', 'bigint');

-- What every node has told of the numbers that it takes. Replicated.
create table if not exists synapsedb.sequence_taken (
    schema_name text not null,
    sequence_name text not null,
    node integer not null,
    upto bigint not null,
    claimed boolean not null,
    primary key (schema_name, sequence_name, node)
);

-- How many numbers a block has; null where a sequence is not dealt out, since it cycles or is too short.
create or replace function synapsedb.block_length(s pg_catalog.pg_sequence, shares integer) returns numeric
language plpgsql immutable set search_path = pg_catalog, pg_temp as $length$
declare
    -- In PL/pgSQL, which keeps its plans: this runs with every sequence that is made.
    length constant numeric := pg_catalog.div(pg_catalog.div(
        pg_catalog.abs(case when s.seqincrement > 0 then s.seqmax else s.seqmin end - s.seqstart::numeric),
        pg_catalog.abs(s.seqincrement)) + 1, shares * 4);
begin
    return case when not s.seqcycle and length >= 8 then least(length, 65536) end;
end
$length$;

-- The first number of the first block of this node above a number; null beyond the end of the sequence.
create or replace function synapsedb.own_block_above(s pg_catalog.pg_sequence, creator integer, above numeric, length numeric)
returns bigint language plpgsql stable set search_path = pg_catalog, pg_temp as $above$
declare
    me synapsedb.node := (select n from synapsedb.node n);
    share constant integer := case when me.node = creator then 0 when me.node = me.sequence_stride then me.sequence_stride - creator
        else me.sequence_stride - me.node end;
    next numeric := floor(floor((above - s.seqstart) / s.seqincrement) / length) + 1;
    first numeric;
begin
    next := next + mod(mod(share - next, me.sequence_stride) + me.sequence_stride, me.sequence_stride);
    first := s.seqstart + next * length * s.seqincrement;
    return case when first between s.seqmin and s.seqmax then first end;
end
$above$;

-- Notes the run in which a sequence stands.
create or replace function synapsedb.note_run(sequence oid, creator integer, low bigint, high bigint, watch bigint) returns void
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off as $run$
begin
    insert into synapsedb.sequence as k (sequence, anchor, increment, creator, low, high, watch)
        select s.seqrelid, s.seqstart, s.seqincrement, note_run.creator, note_run.low, note_run.high, note_run.watch
        from pg_sequence s where s.seqrelid = note_run.sequence
        on conflict on constraint sequence_pkey do update set anchor = excluded.anchor, increment = excluded.increment,
            creator = excluded.creator, low = excluded.low, high = excluded.high, watch = excluded.watch;
end
$run$;

-- Lets a sequence go on at the beginning of a block.
create or replace function synapsedb.begin_block(s pg_catalog.pg_sequence, creator integer, first bigint, length numeric) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $begin$
begin
    perform setval(s.seqrelid::regclass, first, false);
    perform synapsedb.note_run(s.seqrelid, creator, first, (first + (length - 1) * s.seqincrement)::bigint,
        (first + div(length * 3, 4) * s.seqincrement)::bigint);
end
$begin$;

-- Puts a sequence that another node has made or altered to numbers of this one.
create or replace function synapsedb.place_sequence_of(sequence oid, maker integer) returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp as $place$
declare
    s pg_sequence := (select p from pg_sequence p where p.seqrelid = place_sequence_of.sequence);
    known synapsedb.sequence;
    length constant numeric := synapsedb.block_length(s, (select sequence_stride from synapsedb.node));
    at record;
    above numeric;
    first bigint;
begin
    if s.seqrelid is null or length is null then
        return;
    end if;
    execute format('select last_value, is_called from %s', sequence::regclass) into at;
    select * into known from synapsedb.sequence k where k.sequence = s.seqrelid;
    if known.creator is not null and (known.anchor, known.increment) = (s.seqstart, s.seqincrement)
        and at.last_value between least(known.low, known.high) and greatest(known.low, known.high) then
        return;
    end if;
    above := case when known.creator is null and not at.is_called then s.seqstart::numeric - s.seqincrement else at.last_value end;
    -- What this node may have given already it does not give again, unless the sequence has become too short for more.
    first := coalesce(
        synapsedb.own_block_above(s, coalesce(known.creator, maker),
            case when (known.high - above) * sign(s.seqincrement) > 0 then known.high else above end, length),
        synapsedb.own_block_above(s, coalesce(known.creator, maker), above, length));
    if first is null then
        raise warning 'sequence % has no values left for this node', sequence::regclass;
        return;
    end if;
    perform synapsedb.begin_block(s, coalesce(known.creator, maker), first, length);
end
$place$;

-- The sequences that have to be looked at, each in a transaction of its own: who looks at many at once has a lock on each,
-- and may be in the way of a user's transaction that alters two. One that is locked is left for the next time.
create or replace procedure synapsedb.look_at_sequences(everything boolean, inout facts text)
language plpgsql as $look$
declare
    s record;
    given bigint;
    -- An array grows in place; a jsonb would be copied for each sequence.
    found jsonb[] := '{}';
begin
    for s in
        select p.*, n.nspname, c.relname, k.creator, k.low, k.high, k.watch,
            (k.anchor, k.increment) is distinct from (p.seqstart, p.seqincrement) as is_altered
        from pg_catalog.pg_sequence p
        join pg_catalog.pg_class c on c.oid = p.seqrelid and c.relpersistence = 'p'
        join pg_catalog.pg_namespace n on n.oid = c.relnamespace and n.nspname not in ('synapsedb', 'pg_catalog')
        left join synapsedb.sequence k on k.sequence = p.seqrelid
        where not p.seqcycle
    loop
        begin
            given := pg_catalog.pg_sequence_last_value(s.seqrelid);
            if everything or s.creator is null or s.is_altered and given is not null
                or given not between least(s.low, s.watch) and greatest(s.low, s.watch) then
                found := pg_catalog.array_append(found, pg_catalog.jsonb_build_object(
                    'sequence', s.seqrelid::bigint, 'schema', s.nspname, 'name', s.relname,
                    'start', s.seqstart, 'increment', s.seqincrement, 'min', s.seqmin, 'max', s.seqmax,
                    'creator', s.creator, 'low', s.low, 'high', s.high, 'given', given,
                    'watch', case when not s.is_altered then s.watch end));
            end if;
        exception when lock_not_available or deadlock_detected or undefined_table or undefined_object then
            null;
        end;
        commit;
    end loop;
    facts := pg_catalog.to_json(found)::text;
end
$look$;

-- Does what was planned for a sequence.
create or replace function synapsedb.place_sequence(sequence oid, creator integer, next bigint, low bigint, high bigint, watch bigint,
    upto bigint, claimed boolean)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $plan$
declare
    s record;
begin
    select n.nspname, c.relname into s from pg_class c join pg_namespace n on n.oid = c.relnamespace
        where c.oid = place_sequence.sequence;
    if not found then
        return;
    end if;
    if next is not null then
        perform setval(sequence::regclass, next, false);
    elsif upto is null then
        -- A mere note is made again after a crash. A migration would wait behind one flush for each of its sequences.
        perform set_config('synchronous_commit', 'off', true);
    end if;
    perform synapsedb.note_run(sequence, creator, low, high, watch);
    if upto is not null then
        insert into synapsedb.sequence_taken
            values (s.nspname, s.relname, (select node from synapsedb.node), upto, claimed)
            on conflict on constraint sequence_taken_pkey do update set upto = excluded.upto, claimed = excluded.claimed;
    end if;
end
$plan$;

-- What is known of sequences that are gone, or have another name now.
create or replace function synapsedb.forget_sequences() returns void language sql set search_path = pg_catalog, pg_temp as $forget$
    delete from synapsedb.sequence s where not exists (select from pg_sequence where seqrelid = s.sequence);
    delete from synapsedb.sequence_taken t
        where t.node = (select node from synapsedb.node) and not exists (
            select from pg_class c join pg_namespace n on n.oid = c.relnamespace
            where c.relkind = 'S' and (n.nspname, c.relname) = (t.schema_name, t.sequence_name));
$forget$;

-- Up to 111f9a1's successors, sequences stepped by the number of nodes times their increment. They get back what was
-- declared, and go on above all numbers that were given: two rounds of blocks higher, since a node that is not yet updated
-- goes on as before.
do $declared$
declare
    k record;
    s pg_catalog.pg_sequence;
    me synapsedb.node := (select n from synapsedb.node n);
    length numeric;
    top numeric;
    drawn record;
    used numeric;
    first bigint;
begin
    for k in select * from synapsedb.sequence where creator is null loop
        select * into s from pg_catalog.pg_sequence p where p.seqrelid = k.sequence;
        continue when not found;
        execute pg_catalog.format('select last_value from %s', k.sequence::pg_catalog.regclass) into top;
        -- What others have given stands in the columns, where an index tells it quickly.
        for drawn in
            select a.attrelid::pg_catalog.regclass as relation, a.attname
            from pg_catalog.pg_depend d
            join pg_catalog.pg_attribute a on a.attrelid = d.refobjid and a.attnum = d.refobjsubid
            join pg_catalog.pg_index i on i.indrelid = a.attrelid and i.indkey[0] = a.attnum and i.indpred is null
            where d.classid = 'pg_catalog.pg_class'::pg_catalog.regclass and d.objid = k.sequence and d.deptype in ('a', 'i')
        loop
            execute pg_catalog.format('select %s(%I) from %s', case when k.increment > 0 then 'max' else 'min' end,
                drawn.attname, drawn.relation) into used;
            if (used - top) * pg_catalog.sign(k.increment) > 0 then
                top := used;
            end if;
        end loop;
        s.seqstart := k.anchor;
        s.seqincrement := k.increment;
        update pg_catalog.pg_sequence set seqstart = k.anchor, seqincrement = k.increment where seqrelid = k.sequence;
        length := synapsedb.block_length(s, me.sequence_stride);
        if length is not null then
            first := synapsedb.own_block_above(s, 1, top + 2 * me.sequence_stride * length * k.increment, length);
            first := coalesce(first, synapsedb.own_block_above(s, 1, top, length));
        end if;
        if first is not null then
            perform synapsedb.begin_block(s, 1, first, length);
        else
            raise warning 'sequence % has too few values to assign a range to each node: its values may collide',
                k.sequence::pg_catalog.regclass;
            delete from synapsedb.sequence where sequence = k.sequence;
        end if;
        first := null;
    end loop;
end
$declared$;
drop procedure if exists synapsedb.realign_each();
drop function if exists synapsedb.realign_sequences(), synapsedb.align_sequence(oid),
    synapsedb.next_in_class(bigint, boolean, bigint, bigint);
revoke all on function synapsedb.note_run(oid, integer, bigint, bigint, bigint),
    synapsedb.begin_block(pg_catalog.pg_sequence, integer, bigint, numeric), synapsedb.block_length(pg_catalog.pg_sequence, integer), synapsedb.place_sequence_of(oid, integer),
    synapsedb.own_block_above(pg_catalog.pg_sequence, integer, numeric, numeric), synapsedb.forget_sequences(),
    synapsedb.place_sequence(oid, integer, bigint, bigint, bigint, bigint, bigint, boolean) from public;
revoke all on procedure synapsedb.look_at_sequences(boolean, text) from public;
