-- The restrictions on a partially stored table, and the triggers that it needs.

-- Why the table cannot be stored partially; null if it can.
create or replace function synapsedb.placement_obstacle(target regclass) returns text language plpgsql stable
set search_path = pg_catalog, pg_temp as $obstacle$
begin
    return coalesce(
        (select case
            when getdatabaseencoding() <> 'UTF8' then 'the encoding of the database is not UTF8'
            when relkind <> 'r' or relispartition then 'it is partitioned'
            when relreplident <> 'f' then 'its replica identity must remain FULL'
            when not exists (select from pg_constraint where conrelid = target and contype = 'p' and not condeferrable
                    and not exists (select from pg_attribute where attrelid = target and attnum = any (conkey) and attgenerated <> ''))
                then 'it needs a primary key that is neither deferrable nor generated'
            when not exists (select from pg_attribute
                    where attrelid = target and attnum > 0 and not attisdropped and attgenerated = '' and attidentity <> 'a')
                then 'it has no updatable column'
            when exists (select from synapsedb.cross_shard_constraints(target, null) join pg_sequence on seqrelid = sequence where seqcycle)
                then 'the sequence of a unique column cycles'
            -- PostgreSQL would reject updates. A column that an earlier release has accepted must not stop the moves.
            when exists (select from pg_attribute a, synapsedb.placement p
                    where (attrelid, attgenerated, p.relation) = (target, 'v', target) and (nodes = '{}' or attnum::text <> all (columns)))
                then 'it has a virtual generated column'
            when exists (select from pg_rewrite where ev_class = target) then 'it has a rule'
            when exists (select from pg_trigger where tgrelid = target and tgenabled in ('R', 'A') and not tgisinternal)
                then 'it has a trigger that fires on replicas' end
        from pg_class where oid = target),
        (select format('constraint "%s" does not include the key', name)
            from synapsedb.cross_shard_constraints(target, null) where kind = 'unique' limit 1),
        (select format(case when c.relkind = 'r' and c.relpersistence = 'p'
                then 'foreign key "%s" references it, and does not connect the shard keys of both tables'
                else 'foreign key "%s" references it from a partitioned or unlogged table' end, k.conname)
            from pg_constraint k join pg_class c on c.oid = k.conrelid join synapsedb.distribution parent on parent.relation = target
            left join (synapsedb.placement join synapsedb.distribution using (relation)) child on child.relation = k.conrelid
            where k.confrelid = target and synapsedb.is_enforced(k) and (c.relkind <> 'r' or c.relpersistence <> 'p'
                or child.key is not null and k.conkey[array_position(k.confkey, parent.key)] is distinct from child.key) limit 1));
end
$obstacle$;

-- Does nothing if the obstacle is null.
create or replace function synapsedb.refuse_placement(target regclass, obstacle text) returns void language plpgsql strict
set search_path = pg_catalog, pg_temp as $refuse$
begin
    raise exception 'table % cannot be stored partially: %', target, obstacle
        using errcode = 'feature_not_supported', detail = 'Nothing was changed.',
        hint = 'To store a table on all nodes, call synapsedb.distribute() with replicas => null.';
end
$refuse$;

-- Nothing detects a duplicate in another shard, so no sequence may return a value that a row already has.
create or replace function synapsedb.check_serial_keys(target regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $serial$
declare
    serial record;
    is_behind boolean;
    next numeric;
    covered numeric;
begin
    for serial in
        select c.sequence::regclass, a.attname, s.seqincrement as step, k.low, k.high from synapsedb.cross_shard_constraints(target, null) c
        join pg_attribute a on (a.attrelid, a.attnum) = (target, c.columns[1]) join pg_sequence s on s.seqrelid = c.sequence
        left join synapsedb.sequence k on k.sequence = c.sequence
    loop
        execute format('select s.last_value + s.is_called::integer * $1, p.last_value + p.is_called::integer * $1 '
            'from %s s, synapsedb.dumped_position(s.tableoid, s.last_value, s.is_called) p', serial.sequence)
            into next, covered using serial.step::numeric;
        -- A value lies beyond the ranges of all nodes, or in the rest of this node's range.
        select value into is_behind from synapsedb.call_as(synapsedb.role_for(array[target], true), null,
            format('select exists (select from %s where %I %s %s or %2$I %3$s %5$s and %2$I between symmetric %6$L::bigint and %7$L::bigint)',
                target, serial.attname, case when serial.step > 0 then '>=' else '<=' end, covered, next, serial.low, serial.high),
            'value boolean') as r (value boolean);
        if is_behind then
            raise exception 'table % cannot be stored partially: sequence % would repeat its values', target, serial.sequence
                using errcode = 'feature_not_supported', detail = 'Nothing was changed.',
                hint = 'Move the sequence past the last value with setval().';
        end if;
    end loop;
end
$serial$;

-- SQL for a row trigger on one side of a foreign key: the old and the new values of its columns, expressions for the conditions that
-- select the rows `t` on the other side, and the shards of these rows if they are known.
create or replace function synapsedb.foreign_key_code(k pg_catalog.pg_constraint, is_child boolean,
    out before text, out after text, out conditions text, out shards text) language plpgsql stable
set search_path = pg_catalog, pg_temp set quote_all_identifiers = on as $code$
declare
    own_table constant oid := case when is_child then k.conrelid else k.confrelid end;
    other_table constant oid := case when is_child then k.confrelid else k.conrelid end;
    other_key constant smallint := (select key from synapsedb.distribution where relation = other_table);
begin
    select string_agg(format('old.%I', own.attname), ', '), string_agg(format('new.%I', own.attname), ', '),
        -- The names of other operators, types and collations can change without DDL on the tables, so they are found at run time.
        string_agg(case when greatest(own.atttypid, other.atttypid, own.attcollation, other.attcollation) < 16384
                -- The PERIOD of a temporal key overlaps instead.
                and k.conpfeqop[place] in (select oid from pg_operator where oprname = '=')
            then format('%L || synapsedb.literal(%s)', format('t.%I = ', other.attname), value)
            else format(case when is_child then 'synapsedb.foreign_key_equality(%s, %s, %L, synapsedb.literal(%s), false)'
                else 'synapsedb.foreign_key_equality(%s, %s, synapsedb.literal(%4$s), %3$L, true)' end,
                k.oid, place, format('t.%I', other.attname), value) end, ', '),
        min(format('1::bigint << synapsedb.shard_of(%s)', value))
            filter (where other.attnum = other_key and synapsedb.key_type(own.atttypid) = synapsedb.key_type(other.atttypid))
    into before, after, conditions, shards
    from unnest(k.conkey, k.confkey) with ordinality u (child, parent, place)
    join pg_attribute own on (own.attrelid, own.attnum) = (own_table, case when is_child then child else parent end)
    join pg_attribute other on (other.attrelid, other.attnum) = (other_table, case when is_child then parent else child end),
        format('%s.%I', case when is_child then 'new' else 'old' end, own.attname) value;
end
$code$;

-- The statements that borrow the rows on which foreign keys make a written row depend: its parents, or else its children.
-- PostgreSQL checks the parent of an updated row even if the key is unchanged, because this transaction has inserted the row.
-- `is_remote` selects the parents of remote_parents.sql.
drop function if exists synapsedb.borrowing_code(regclass, boolean);
create or replace function synapsedb.borrowing_code(target regclass, is_child boolean, is_remote boolean) returns text language plpgsql stable
set search_path = pg_catalog, pg_temp as $code$
begin
    return string_agg(format('if (tg_op = %L or tg_op = ''UPDATE'' and (%s or record_image_ne(row(%s), row(%s)))) and num_nulls(%s) = 0 then '
            'perform synapsedb.%s(%s, %s, concat_ws('' and '', %s), tg_when%s); end if;',
        case when is_child then 'INSERT' else 'DELETE' end, case when is_remote then 'synapsedb.is_own_xid(old.xmin)' else is_child::text end,
        c.before, c.after, case when is_child then c.after else c.before end, case when is_remote then 'borrow_parent' else 'borrow_related' end,
        d.relation::oid, coalesce(c.shards, '-1'), c.conditions, case when is_remote then ', tg_relid' end), E'\n' order by k.oid)
    from pg_constraint k join synapsedb.distribution d on d.relation = case when is_child then k.confrelid else k.conrelid end
    join synapsedb.placement using (relation), synapsedb.foreign_key_code(k, is_child) c
    where k.contype = 'f' and synapsedb.is_enforced(k) and target = case when is_child then k.conrelid else k.confrelid end
        and is_remote = (is_child and synapsedb.lacks_parents(k));
end
$code$;

-- A session keeps the plans of a trigger function when the type of a column changes, so the types are part of its code.
create or replace function synapsedb.row_trigger_function(target regclass, code text) returns regproc language plpgsql strict
set search_path = pg_catalog, pg_temp as $function$
begin
    return synapsedb.shard_trigger_function(format('%s -- types %s', code, array(select atttypid from pg_attribute
        where attrelid = target and attnum > 0 and strpos(replace(code, '"', ''), '.' || replace(attname, '"', '')) > 0 order by attnum)));
end
$function$;

-- Validates a table after DDL, and updates the triggers that partially stored tables require on it.
create or replace function synapsedb.refresh_placement(target regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $refresh$
declare
    placed constant synapsedb.placement := (select p from synapsedb.placement p where relation = target);
    related constant text := concat(synapsedb.borrowing_code(target, true, true), synapsedb.borrowing_code(target, false, false));
    written text;
    serial text;
begin
    if placed.relation is not null then
        perform synapsedb.refuse_placement(target, synapsedb.placement_obstacle(target)) where synapsedb.captures_ddl();
        perform synapsedb.prepare_branches(target);
        select format('shard := case tg_op when ''INSERT'' then %s else %s end; '
            'if not synapsedb.note_shard_write(tg_relid, shard, tg_op = ''UPDATE'' and shard <> %1$s) then '
            'perform synapsedb.track_written(tg_relid, shard, case when tg_op <> ''INSERT'' then %3$s end, '
            'case when tg_op <> ''DELETE'' then %4$s end); %5$s end if;',
            n.shard, o.shard, o.key_text, n.key_text, synapsedb.borrowing_code(target, true, false))
        into written from synapsedb.row_sql(target, 'old') o, synapsedb.row_sql(target, 'new') n;
        select string_agg(distinct format('if new.%I is distinct from old.%1$I then '
            'perform synapsedb.require_drawn(tg_relid, %2$s, new.%1$I); end if;', a.attname, c.sequence), E'\n')
        into serial from synapsedb.cross_shard_constraints(target, null) c
        join pg_attribute a on (a.attrelid, a.attnum) = (target, c.columns[1]) where c.kind = 'serial';
    end if;
    perform synapsedb.guard_sequences(target);
    -- Triggers fire in the order of their names: the first before those of foreign keys, and the second after those of users.
    perform synapsedb.put_internal_trigger(target, '!synapsedb_placement',
        synapsedb.row_trigger_function(target, nullif(concat(written, related), '')), 29);
    perform synapsedb.put_internal_trigger(target, '~synapsedb_placement', synapsedb.row_trigger_function(target, nullif(concat(
        'if tg_op <> ''DELETE'' then ' || serial || ' end if; ',
        'if current_setting(''synapsedb.ticket'', true) <> '''' then '
            || nullif(concat(synapsedb.borrowing_code(target, true, false), related), '') || ' end if; '), '')
        || 'if tg_op = ''DELETE'' then return old; end if; return new;'), 31);
    perform synapsedb.put_internal_trigger(target, 'synapsedb_placement_truncate',
        case when written is not null then 'synapsedb.track_truncate'::regproc end, 34);
end
$refresh$;

revoke all on function synapsedb.check_serial_keys(regclass), synapsedb.refresh_placement(regclass),
    synapsedb.row_trigger_function(regclass, text) from public;
