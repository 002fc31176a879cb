-- A sequence keeps its declared definition on every node, and its values are divided among the nodes in blocks.
-- core::sequence defines the blocks and decides when a sequence moves to another run of them. This script places new
-- sequences.

-- The node that created the sequence, its current run of blocks, and the value at which the agent checks it again.
call synapsedb.ensure_column('synapsedb.sequence', 'creator', 'integer');
call synapsedb.ensure_column('synapsedb.sequence', 'low', 'bigint');
call synapsedb.ensure_column('synapsedb.sequence', 'high', 'bigint');
call synapsedb.ensure_column('synapsedb.sequence', 'watch', 'bigint');
-- The run that the agent has last ended. Sessions can still hold its values.
call synapsedb.ensure_column('synapsedb.sequence', 'previous_run', 'numrange');
-- The schema and name under which this node's reservations are stored, and whether a distributed table has used the sequence.
call synapsedb.ensure_column('synapsedb.sequence', 'reserved_as', 'text[]');
call synapsedb.ensure_column('synapsedb.sequence', 'is_distributed', 'boolean');

-- The reservations of all nodes. Replicated. A multiple of 100000 is added to the node ID for each kind of reservation other than
-- a run, so that earlier releases ignore those rows. The rows of schema `synapsedb` record the checks of primaries.
create table if not exists synapsedb.sequence_taken (
    schema_name text not null,
    sequence_name text not null,
    node integer not null,
    upto bigint not null,
    claimed boolean not null,
    primary key (schema_name, sequence_name, node)
);

-- The number of values in a block; null if the sequence is not divided, because it cycles or is too short.
create or replace function synapsedb.block_length(s pg_catalog.pg_sequence, shares integer) returns numeric
language plpgsql immutable set search_path = pg_catalog, pg_temp as $length$
declare
    -- This runs for every new sequence, and PL/pgSQL caches the plans.
    length constant numeric := pg_catalog.div(pg_catalog.div(
        pg_catalog.abs(case when s.seqincrement > 0 then s.seqmax else s.seqmin end - s.seqstart::numeric),
        pg_catalog.abs(s.seqincrement)) + 1, shares * 4);
begin
    return case when not s.seqcycle and length >= 8 then least(length, 65536) end;
end
$length$;

-- The start of this node's first block above a value; null if it lies beyond the end of the sequence.
create or replace function synapsedb.own_block_above(s pg_catalog.pg_sequence, creator integer, above numeric, length numeric)
returns bigint language plpgsql stable set search_path = pg_catalog, pg_temp as $above$
declare
    me synapsedb.node := (select n from synapsedb.node n);
    -- See NodeId::slot().
    slot constant integer := (me.node - 1) % 16 + 1;
    creator_slot constant integer := (creator - 1) % 16 + 1;
    share constant integer := case slot when creator_slot then 0 when me.sequence_stride then me.sequence_stride - creator_slot
        else me.sequence_stride - slot end;
    next numeric := floor(floor((above - s.seqstart) / s.seqincrement) / length) + 1;
    first numeric;
begin
    next := next + mod(mod(share - next, me.sequence_stride) + me.sequence_stride, me.sequence_stride);
    first := s.seqstart + next * length * s.seqincrement;
    return case when first between s.seqmin and s.seqmax then first end;
end
$above$;

-- Records the current run of a sequence.
create or replace function synapsedb.note_run(sequence oid, creator integer, low bigint, high bigint, watch bigint) returns void
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $run$
begin
    insert into synapsedb.sequence as k (sequence, anchor, increment, creator, low, high, watch)
        select s.seqrelid, s.seqstart, s.seqincrement, note_run.creator, note_run.low, note_run.high, note_run.watch
        from pg_sequence s where s.seqrelid = note_run.sequence
        on conflict on constraint sequence_pkey do update set anchor = excluded.anchor, increment = excluded.increment,
            creator = excluded.creator, low = excluded.low, high = excluded.high, watch = excluded.watch,
            previous_run = case when k.low = excluded.low then k.previous_run end;
end
$run$;

-- Moves a sequence to the start of a block.
create or replace function synapsedb.begin_block(s pg_catalog.pg_sequence, creator integer, first bigint, length numeric) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $begin$
begin
    perform setval(s.seqrelid::regclass, first, false);
    perform synapsedb.note_run(s.seqrelid, creator, first, (first + (length - 1) * s.seqincrement)::bigint,
        (first + div(length * 3, 4) * s.seqincrement)::bigint);
end
$begin$;

-- Moves a sequence that another node has created or altered into a block of this node.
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
        and at.last_value between least(known.low, known.high) and greatest(known.low, known.high)
        and (at.is_called or at.last_value = known.low) then
        return;
    end if;
    above := case when known.creator is null and not at.is_called and at.last_value = s.seqstart
        then s.seqstart::numeric - s.seqincrement else at.last_value end;
    -- Skips the values that this node may have used, unless the sequence has become too short for that.
    first := coalesce(
        synapsedb.own_block_above(s, coalesce(known.creator, maker),
            case when (known.high - above) * sign(s.seqincrement) > 0 then known.high else above end, length),
        synapsedb.own_block_above(s, coalesce(known.creator, maker), above, length));
    if first is null then
        raise warning 'sequence % has no values left for this node', sequence::regclass;
        first := setval(sequence::regclass, case when s.seqincrement > 0 then s.seqmax else s.seqmin end);
        perform synapsedb.note_run(sequence, coalesce(known.creator, maker), first, first, first);
        return;
    end if;
    perform synapsedb.begin_block(s, coalesce(known.creator, maker), first, length);
end
$place$;

-- Reads the selected sequences, or all, each in a transaction of its own: holding the locks of several could deadlock with a
-- user's transaction that alters two.
create or replace procedure synapsedb.look_at_sequences(selected oid[], inout facts text)
language plpgsql as $look$
declare
    s record;
    value bigint;
    is_called boolean;
    -- An array grows in place; a JSON value would be copied for each sequence.
    sequences json[] := '{}';
    locked bigint[] := '{}';
begin
    selected := coalesce(selected, array(select seqrelid from pg_catalog.pg_sequence));
    -- One plan serves any number of sequences.
    perform pg_catalog.set_config('plan_cache_mode', 'force_generic_plan', true), pg_catalog.set_config('enable_seqscan', 'off', true);
    for s in
        select p.*, n.nspname, c.relname, k.creator, k.low, k.high, k.is_distributed,
            (k.anchor, k.increment) is distinct from (p.seqstart, p.seqincrement) as is_altered
        from pg_catalog.unnest(selected) wanted join pg_catalog.pg_sequence p on p.seqrelid = wanted
        join pg_catalog.pg_class c on c.oid = p.seqrelid and c.relpersistence = 'p'
        join pg_catalog.pg_namespace n on n.oid = c.relnamespace and n.nspname not in ('synapsedb', 'pg_catalog')
        left join synapsedb.sequence k on k.sequence = p.seqrelid
    loop
        begin
            value := pg_catalog.pg_sequence_last_value(s.seqrelid);
            is_called := true;
            if value is null then
                execute pg_catalog.format('select last_value, is_called from %s', s.seqrelid::regclass)
                    into value, is_called;
            end if;
            sequences := pg_catalog.array_append(sequences, pg_catalog.json_build_object(
                'oid', s.seqrelid::bigint, 'name', array[s.nspname, s.relname], 'start', s.seqstart, 'increment', s.seqincrement,
                'min', s.seqmin, 'max', s.seqmax, 'cache', s.seqcache, 'cycle', s.seqcycle, 'creator', s.creator,
                'run', case when s.low is not null then array[s.low, s.high] end, 'value', value, 'is_called', is_called,
                'is_distributed', s.is_distributed is true, 'is_altered', s.is_altered));
        -- A sequence that was just dropped raises one of the last four.
        exception when lock_not_available or deadlock_detected or undefined_table or undefined_object or internal_error or syntax_error then
            locked := pg_catalog.array_append(locked, s.seqrelid::bigint);
        end;
        commit;
    end loop;
    facts := pg_catalog.json_build_object('sequences', sequences, 'locked', locked)::text;
end
$look$;

-- Executes a plan of core::sequence, unless the sequence has changed since the agent read it.
create or replace function synapsedb.execute_sequence_plan(target oid, plan jsonb) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $plan$
declare
    names text[];
    moved bigint;
    misplaced synapsedb.sequence;
    ended numrange;
begin
    if not exists (select from pg_sequence where seqrelid = target) then
        return false;
    end if;
    -- This takes a lock that excludes ALTER SEQUENCE.
    perform pg_sequence_last_value(target);
    if (select low from synapsedb.sequence where sequence = target) is distinct from (plan #>> '{recorded,0}')::bigint then
        return false;
    end if;
    misplaced := synapsedb.misplaced_run(target);
    if plan ->> 'set' is not null then
        execute format('select setval(tableoid, $1, $2) from %s where last_value between symmetric $3 and $4', target::regclass)
            into moved using (plan #> '{set,0}')::bigint, (plan #> '{set,1}')::boolean,
                (plan #> '{expected,0}')::bigint, (plan #> '{expected,1}')::bigint;
        if moved is null then
            return false;
        end if;
    end if;
    select numrange(least(low, high), greatest(low, high), '[]') into ended from synapsedb.sequence
        where sequence = target and low <> (plan #> '{run,0}')::bigint;
    perform synapsedb.note_run(target, (plan -> 'creator')::integer, (plan #> '{run,0}')::bigint, (plan #> '{run,1}')::bigint,
        (plan -> 'watch')::bigint);
    update synapsedb.sequence set previous_run = ended where sequence = target and ended is not null;
    perform synapsedb.leave_run(misplaced) where misplaced.sequence is not null;
    if plan -> 'reservations' = '[]' then
        return true;
    end if;
    update synapsedb.sequence
        set reserved_as = coalesce(reserved_as, (pg_identify_object_as_address('pg_class'::regclass, target, 0)).object_names)
        where sequence = target returning reserved_as into names;
    update synapsedb.sequence_taken set claimed = false
        where (schema_name, sequence_name) = (names[1], names[2]) and claimed
            and ((plan ->> 'voids_before')::numeric - upto) * (select seqincrement from pg_sequence where seqrelid = target) > 0;
    insert into synapsedb.sequence_taken
        select names[1], names[2], (r -> 0)::integer, (r -> 1)::bigint, (r -> 2)::boolean
        from jsonb_array_elements(plan -> 'reservations') r
        on conflict on constraint sequence_taken_pkey do update set upto = excluded.upto, claimed = excluded.claimed;
    return true;
end
$plan$;

-- Executes several plans in one transaction, and returns the sequences whose plans were executed.
create or replace function synapsedb.execute_sequence_plans(plans jsonb) returns oid[]
language plpgsql set search_path = pg_catalog, pg_temp as $plans$
declare
    plan jsonb;
    executed oid[] := '{}';
begin
    for plan in select jsonb_array_elements(plans) loop
        begin
            if synapsedb.execute_sequence_plan((plan ->> 'oid')::oid, plan) then
                executed := executed || (plan ->> 'oid')::oid;
            end if;
        exception when lock_not_available or deadlock_detected then
        end;
    end loop;
    return executed;
end
$plans$;

-- Blocks nextval() until the end of the transaction. LOCK does not accept a sequence.
create or replace function synapsedb.lock_sequence(target oid, out value bigint, out is_called boolean) language plpgsql
set search_path = pg_catalog, pg_temp set session_replication_role = replica set lock_timeout = '100ms' as $lock$
begin
    execute (select format('alter sequence %s owner to %s', oid::regclass, relowner::regrole) from pg_class where oid = target);
    execute format('select last_value, is_called from %s', target::regclass) into value, is_called;
end
$lock$;

-- The identity columns and the column defaults that use each sequence. Not a view, because pg_dump forbids access to views.
create or replace function synapsedb.sequence_columns() returns table (sequence oid, relation oid, attnum integer) language sql stable
begin atomic
    select d.objid, d.refobjid, d.refobjsubid from pg_catalog.pg_depend d
    where d.classid = 'pg_catalog.pg_class'::pg_catalog.regclass and d.refclassid = d.classid and d.deptype = 'i' and d.refobjsubid > 0
    union all
    select d.refobjid, a.adrelid, a.adnum from pg_catalog.pg_attrdef a
    join pg_catalog.pg_depend d on (d.classid, d.objid) = ('pg_catalog.pg_attrdef'::pg_catalog.regclass, a.oid)
    where d.refclassid = 'pg_catalog.pg_class'::pg_catalog.regclass and d.deptype = 'n';
end;

-- The integer columns that use the sequence, and have an index or a table smaller than `scanned_bytes`.
create or replace function synapsedb.searchable_sequence_columns(target oid, scanned_bytes bigint)
returns table (relation regclass, attname name) language plpgsql stable security definer
set search_path = pg_catalog, pg_temp as $columns$
begin
    return query select a.attrelid::regclass, a.attname from synapsedb.sequence_columns() s
    join pg_attribute a on (a.attrelid, a.attnum) = (s.relation, s.attnum)
    where s.sequence = target and a.atttypid = any ('{int2,int4,int8}'::regtype[])
        and (exists (select from pg_index i where i.indrelid = a.attrelid and i.indkey[0] = a.attnum and i.indpred is null
                and i.indisvalid and (select amname from pg_am m join pg_class x on x.relam = m.oid
                    where x.oid = i.indexrelid) = 'btree')
            or (select not relhassubclass and relpages * 8192::bigint < scanned_bytes from pg_class where oid = a.attrelid));
end
$columns$;

-- Whether such a column contains a value of the range.
create or replace function synapsedb.has_sequence_values(target oid, low bigint, high bigint, scanned_bytes bigint default 0)
returns boolean language plpgsql set search_path = pg_catalog, pg_temp as $values$
declare
    c record;
    has_values boolean := false;
begin
    for c in select * from synapsedb.searchable_sequence_columns(target, scanned_bytes) loop
        select r.result into has_values from synapsedb.as_owner(array[c.relation::text],
            format('select exists (select from %s where %I between %s and %s)', c.relation, c.attname, least(low, high),
                greatest(low, high)), 'result boolean', false, false, null) as r (result boolean);
        exit when has_values;
    end loop;
    return has_values;
end
$values$;

-- The integer columns that use the sequence, each with a condition that limits the cost of a search. Without an index,
-- it selects the last pages, to which a bulk load appends, and `skipped` estimates the rows of the other pages.
create or replace function synapsedb.sequence_searches(target oid)
returns table (relation regclass, attname name, condition text, skipped numeric) language plpgsql stable
set search_path = pg_catalog, pg_temp as $searches$
declare
    pages_max constant integer := 16;
    tables_max constant integer := 32;
    rows_per_page_max constant integer := 291;
begin
    return query with indexed as materialized (select * from synapsedb.searchable_sequence_columns(target, 0)),
        unindexed as materialized (
            select distinct c.oid, a.attname from synapsedb.sequence_columns() s
            join pg_attribute a on (a.attrelid, a.attnum) = (s.relation, s.attnum)
            left join lateral pg_partition_tree(s.relation) p on true join pg_class c on c.oid = coalesce(p.relid, s.relation)
            where s.sequence = target and a.atttypid = any ('{int2,int4,int8}'::regtype[]) and (c.relkind, c.relpersistence) = ('r', 'p')
                and not exists (select from indexed i where (i.relation, i.attname) = (s.relation, a.attname))
            order by 1 desc limit tables_max)
    select i.*, 'true', 0 from indexed i
    union all
    select u.oid::regclass, u.attname, format('ctid >= %L', concat('(', first, ',0)')), first::numeric * rows_per_page_max
    from unindexed u, greatest(pg_relation_size(u.oid) / current_setting('block_size')::integer - pages_max, 0) first;
end
$searches$;

-- The last value in the sequence's columns that continues from `after`; null if there is none. The search ends at a gap
-- of more than a round of blocks, so that an outlier does not use up the sequence.
create or replace function synapsedb.last_value_in_use(target oid, after bigint) returns bigint
language plpgsql set search_path = pg_catalog, pg_temp as $last$
declare
    s constant pg_sequence := (select p from pg_sequence p where seqrelid = target);
    shares constant integer := (select sequence_stride from synapsedb.node);
    gap numeric;
    last bigint := after;
    next bigint;
    c record;
begin
    for c in select * from synapsedb.sequence_searches(target) where synapsedb.block_length(s, shares) is not null loop
        gap := ((shares + 1) * synapsedb.block_length(s, shares) + c.skipped) * s.seqincrement;
        loop
            select r.result into next from synapsedb.as_owner(array[c.relation::text],
                format('select %s(%I)::bigint from %s where %2$I between %4$L::bigint and %5$L::bigint and %6$s',
                    case when gap > 0 then 'max' else 'min' end, c.attname, c.relation,
                    greatest(least(last, last + gap), s.seqmin), least(greatest(last, last + gap), s.seqmax), c.condition),
                'result bigint', false, false, null) as r (result bigint);
            exit when next is null or next = last;
            last := next;
        end loop;
    end loop;
    return nullif(last, after);
end
$last$;
revoke all on function synapsedb.sequence_searches(oid), synapsedb.last_value_in_use(oid, bigint) from public;

-- Follows sequences that were dropped or renamed, or whose tables were distributed.
create or replace function synapsedb.track_sequences() returns void language plpgsql set search_path = pg_catalog, pg_temp as $track$
declare
    me constant integer := (select node from synapsedb.node);
    renamed synapsedb.sequence_taken[];
begin
    with changed as (
        select k.sequence, k.reserved_as, n.nspname::text, c.relname::text from synapsedb.sequence k
        left join pg_class c on c.oid = k.sequence left join pg_namespace n on n.oid = c.relnamespace
        where k.reserved_as <> array[n.nspname, c.relname]::text[] collate "default"),
    noted as (update synapsedb.sequence k set reserved_as = array[c.nspname, c.relname] from changed c where c.sequence = k.sequence),
    removed as (
        delete from synapsedb.sequence_taken t using changed c
        where t.node % 100000 = me and (t.schema_name, t.sequence_name) = (c.reserved_as[1], c.reserved_as[2])
        returning c.nspname, c.relname, t.node, t.upto, t.claimed)
    select array_agg(row(r.*)::synapsedb.sequence_taken) into renamed from removed r where r.relname is not null;
    insert into synapsedb.sequence_taken select * from unnest(renamed) on conflict do nothing;
    delete from synapsedb.sequence k where not exists (select from pg_sequence where seqrelid = k.sequence);
    if found then
        -- Earlier releases did not record reserved_as.
        delete from synapsedb.sequence_taken t
            where t.node = me and to_regclass(format('%I.%I', t.schema_name, t.sequence_name)) is null;
    end if;
    if exists (select from synapsedb.distribution) then
        update synapsedb.sequence k set is_distributed = true where k.is_distributed is null and k.sequence in (
            select s.sequence from synapsedb.sequence_columns() s join synapsedb.distribution d on d.relation = s.relation);
    end if;
    perform synapsedb.maintain_marks();
end
$track$;

-- Early releases multiplied the increment of a sequence by the number of nodes. This restores the declared definition,
-- and moves the sequence above all used values. It skips two rounds of blocks, because nodes that are not yet updated
-- keep using the old increment.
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
        -- The values that other nodes have used are in the columns, where an index finds the last one quickly.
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
        perform synapsedb.set_sequence_options(k.sequence, k.anchor, k.increment);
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
drop procedure if exists synapsedb.realign_each(), synapsedb.look_at_sequences(boolean, text);
drop function if exists synapsedb.realign_sequences(), synapsedb.align_sequence(oid),
    synapsedb.next_in_class(bigint, boolean, bigint, bigint), synapsedb.forget_sequences(),
    synapsedb.place_sequence(oid, integer, bigint, bigint, bigint, bigint, bigint, boolean);
revoke all on function synapsedb.note_run(oid, integer, bigint, bigint, bigint),
    synapsedb.begin_block(pg_catalog.pg_sequence, integer, bigint, numeric), synapsedb.place_sequence_of(oid, integer),
    synapsedb.own_block_above(pg_catalog.pg_sequence, integer, numeric, numeric), synapsedb.track_sequences(),
    synapsedb.execute_sequence_plan(oid, jsonb), synapsedb.execute_sequence_plans(jsonb), synapsedb.lock_sequence(oid),
    synapsedb.has_sequence_values(oid, bigint, bigint, bigint) from public;
revoke all on procedure synapsedb.look_at_sequences(oid[], text) from public;
grant execute on function synapsedb.block_length(pg_catalog.pg_sequence, integer) to public;
