-- Borrows only the rows that a query with LIMIT will lock or change.

-- What choose_rows() needs of tables that its caller cannot read.
drop function if exists synapsedb.candidate_sql(regclass), synapsedb.candidate_sql(regclass, text);
create or replace function synapsedb.candidate_sql(target regclass, alias text, out name text, out shard text, out key_text text,
    out stored bigint, out has_copies boolean, out written_count bigint)
language plpgsql stable security definer set search_path = pg_catalog, pg_temp as $sql$
begin
    select target::text, s.shard, s.key_text, synapsedb.complete_shards(target) into name, shard, key_text, stored
    from synapsedb.row_sql(target, alias) s;
    select bool_or(not is_written) is true, count(*) filter (where is_written) into has_copies, written_count from synapsedb.borrowed_row b
    where (xid, relation) = (pg_current_xact_id_if_assigned(), target) and b.shard is not null;
end
$sql$;

-- Like borrow(), but fails if another transaction has a copy of one of the rows. Only a timeout can detect such a copy.
create or replace function synapsedb.borrow_briefly(target regclass, shards bigint, condition text) returns void
language sql set lock_timeout = '20ms' as $briefly$
    select synapsedb.borrow(target, shards, condition, pg_catalog.current_setting('search_path'))
$briefly$;

-- Borrows and locks the first `wanted` rows that `locking` obtains, and returns their locations. `filter` and `ordering` are the
-- query's clauses, which call the table `alias`. The other nodes apply `condition` to their rows `t`, and unless it is null, `sorting`
-- and a limit.
create or replace function synapsedb.choose_rows(target regclass, shards bigint, condition text, sorting text, alias text, filter text,
    ordering text, wanted bigint, locking text) returns tid[] language plpgsql set array_nulls = on as $choose$
declare
    -- A second borrower of a row would wait for the first. Advisory locks prevent that, but need shared memory.
    skips constant boolean := locking like '%update skip locked' and wanted <= 1000;
    s constant record := synapsedb.candidate_sql(target, alias);
    name constant text := s.name;
    candidate record;
    seen text[] := '{}';
    chosen text[];
    missing bigint;
    listed bigint;
    -- The most rows of the next attempt.
    step bigint := wanted;
    taken tid[];
    places tid[] := '{}';
begin
    -- SKIP LOCKED waits for the lock on the table.
    perform synapsedb.borrow(target, 0, 'true', '');
    while wanted > 0 loop
        -- Without a limit on the other nodes, each further scan fetches all rows again.
        select '{}', 0, wanted + cardinality(seen) * 2 + case when sorting is null then 10000 else skips::integer * 4 end
        into chosen, missing, listed;
        begin
            for candidate in execute format('select %s as synapsedb_key, 1::bigint << %s & ~$5 as synapsedb_missing '
                    'from synapsedb.scan_shards(null::%s, $1, $2, $3) %s where (%s) and %1$s not in (select unnest($4)) %6$s limit %7$s',
                    s.key_text, s.shard, name, alias, filter, ordering, listed - cardinality(seen))
                using current_setting('synapsedb.ticket')::uuid, shards, concat(condition, ' ' || sorting || ' limit ' || listed), seen, s.stored
            loop
                seen := seen || candidate.synapsedb_key::text;
                continue when case when skips and candidate.synapsedb_missing <> 0
                    then not pg_try_advisory_xact_lock(1398361606, hashtext(name || candidate.synapsedb_key)) end;
                chosen := chosen || candidate.synapsedb_key::text;
                missing := missing | candidate.synapsedb_missing;
                exit when cardinality(chosen) = least(step, wanted);
            end loop;
            exit when not found;
            perform case when skips then synapsedb.borrow_briefly(target, missing, selection)
                else synapsedb.borrow(target, missing, selection, current_setting('search_path')) end
            from concat(synapsedb.has_keys(target, chosen), ' and ', condition) selection;
        -- This releases the advisory locks. A single row is skipped, and several are tried again in smaller steps.
        exception when lock_not_available then
            if not skips then
                raise;
            end if;
            seen := array(select unnest(seen) except select unnest(chosen) where cardinality(chosen) > 1);
            step := greatest(cardinality(chosen) / 2, 1);
            continue;
        end;
        step := least(step * 2, wanted);
        execute format('with synapsedb_1 as not materialized (select t.ctid from %s t where %s) '
            'select array(select ctid from %1$s %3$s where ctid = any (array(table synapsedb_1)) and (%4$s) %5$s %6$s)',
            name, synapsedb.has_keys(target, chosen), alias, filter, ordering, locking) into taken;
        select wanted - cardinality(taken), places || taken into wanted, places;
    end loop;
    return places;
end
$choose$;

-- Borrows the rows that would displace one of the first `wanted` rows at these locations, so that check_early_borrowing() finds new
-- ones. Without an order, only a query with too few rows can miss any.
create or replace function synapsedb.borrow_preceding(target regclass, shards bigint, condition text, sorting text, wanted bigint,
    places tid[]) returns void language plpgsql as $preceding$
declare
    s constant record := synapsedb.candidate_sql(target, 't');
    last text;
begin
    if cardinality(places) >= wanted then
        if sorting = '' or wanted = 0 then
            return;
        end if;
        execute format('with synapsedb_1 as not materialized (select t.* from %s t where t.ctid = any ($1)) '
            'select synapsedb.canonical(row(t.*)) from synapsedb_1 t %s offset %s limit 1', s.name, sorting, wanted - 1) into last using places;
        -- The limit only avoids a scan. The replicas still have the old versions of the rows that the transaction has written.
        condition := format('t.ctid = any (array(select t.ctid from %s t where %s and 1::bigint << %s & ~%L::bigint <> 0 %s limit %s)) '
            'and (select synapsedb_is_other from (select t.*, true as synapsedb_is_other '
            'union all select *, false from pg_catalog.unnest(array[%L::%1$s])) t %5$s, synapsedb_is_other limit 1)',
            s.name, condition, s.shard, s.stored, sorting, wanted + s.written_count, last);
    end if;
    perform synapsedb.borrow(target, shards, condition, current_setting('search_path'));
end
$preceding$;

-- Like borrow(), for a query with the ORDER BY clause `sorting`, LIMIT `wanted` and the clause `locking`. It locks the rows as the query
-- will, because only that shows which of them count.
create or replace function synapsedb.borrow_first(target regclass, shards bigint, condition text, sorting text, wanted bigint, locking text)
returns void language plpgsql strict set array_nulls = on as $first$
declare
    s constant record := synapsedb.candidate_sql(target, 't');
    copies text[];
    places tid[];
begin
    if s.has_copies then
        -- The query also sees the copies of earlier statements. Borrowing them again fails if they are out of date.
        execute format('with synapsedb_1 as not materialized (select %s as key from %s t where %s and 1::bigint << %s & ~$1 <> 0) '
            'select array_agg(key) from synapsedb_1', s.key_text, s.name, condition, s.shard) into copies using s.stored;
        perform synapsedb.borrow(target, shards, synapsedb.has_keys(target, copies) || ' and ' || condition, current_setting('search_path'))
        where copies is not null;
    end if;
    places := synapsedb.choose_rows(target, shards, condition, sorting, 't', condition, sorting, wanted, locking);
    if current_setting('synapsedb.borrows_early', true) = 'on' then
        perform synapsedb.borrow_preceding(target, shards, condition, sorting, wanted, places);
    end if;
end
$first$;

-- Like choose_rows(), for a query that the router restricts to the locations in synapsedb.chosen_rows.
create or replace function synapsedb.borrow_unlocked(target regclass, shards bigint, condition text, sorting text, alias text, filter text,
    ordering text, wanted bigint, locking text) returns void language plpgsql as $unlocked$
begin
    perform pg_catalog.set_config('synapsedb.chosen_rows',
        synapsedb.choose_rows(target, shards, condition, sorting, alias, filter, ordering, wanted, locking)::text, true);
end
$unlocked$;

-- The rows at those locations. A volatile function sees the copies that its calling statement has just borrowed.
create or replace function synapsedb.chosen_rows(example anyelement) returns setof anyelement language plpgsql as $chosen$
begin
    return query execute format('with synapsedb_1 as not materialized (select t.* from %s t where t.ctid = any ($1)) table synapsedb_1',
        (select (synapsedb.candidate_sql(typrelid, 't')).name from pg_catalog.pg_type where oid = pg_typeof(example)))
        using current_setting('synapsedb.chosen_rows')::tid[];
end
$chosen$;
