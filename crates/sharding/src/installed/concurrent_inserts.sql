-- A statement takes its snapshot after its rows have been borrowed. These functions keep it from changing only the local part of a
-- transaction that has committed in between (docs/decisions/060-partial-replicas.md).

-- Lets the commits that a ticket holds continue.
create or replace function synapsedb.release_commits(ticket uuid) returns bigint language sql strict security definer
set search_path = pg_catalog, pg_temp as $release$
    select count(*) from synapsedb.call_agent(ticket, 'release', 0, '{}')
$release$;

-- Waits until this node shows every commit that the borrowed rows can include.
create or replace function synapsedb.await_lenders(ticket uuid) returns bigint language sql strict security definer
set search_path = pg_catalog, pg_temp as $await$
    select count(*) from synapsedb.call_agent(ticket, 'catch-up', 0, '{}')
$await$;

-- Fails a statement whose borrowed rows are out of date. A router marks the last attempt, because no lock stops new rows.
create or replace function synapsedb.reject_borrowed(target regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $reject$
begin
    if current_setting('synapsedb.is_last_attempt', true) = 'true' then
        raise exception 'cannot run this statement while its rows of table % keep changing on other nodes', target
            using errcode = 'feature_not_supported', detail = 'Several attempts in a row have failed. No rows were changed.',
                hint = 'Select the keys in an earlier request, send each statement separately, or use REPEATABLE READ or SKIP LOCKED.';
    end if;
    raise serialization_failure using message = format('could not serialize access due to a concurrent change of table %s', target),
        hint = 'Retry the transaction.';
end
$reject$;

-- Records the local rows `t` that a reference of the next statement may use: the `hash` of their keys, and their locations. The function
-- is stable, so it reads them at the same positions as the rows that are borrowed with this ticket.
create or replace function synapsedb.select_rows(reference integer, target regclass, hash text, condition text, fallback text) returns text
language plpgsql stable set array_nulls = on as $select$
declare
    s constant record := synapsedb.candidate_sql(target, 't');
    query constant text := 'with synapsedb_1 as not materialized (select %s as hash, t.ctid as place from %s t where %s) '
        'select pg_catalog.concat(pg_catalog.array_agg(hash), '' '', pg_catalog.array_agg(place)) from synapsedb_1';
    selected text;
begin
    begin
        execute format(query, hash, s.name, condition) into selected;
    exception when data_exception then
        execute format(query, hash, s.name, fallback) into selected;
    end;
    return left(set_config('synapsedb.selected_rows_' || reference, concat_ws(' ', s.stored, target::oid, selected), true), 0);
end
$select$;

-- The parts of that record: the shards to which it applies, and the hashes.
create or replace function synapsedb.selected_shards(reference integer) returns bigint language sql stable
set search_path = pg_catalog, pg_temp as $shards$
    select split_part(current_setting('synapsedb.selected_rows_' || reference), ' ', 1)::bigint
$shards$;

create or replace function synapsedb.selected_rows(reference integer) returns setof bigint language sql stable
set search_path = pg_catalog, pg_temp as $rows$
    select unnest(nullif(split_part(current_setting('synapsedb.selected_rows_' || reference), ' ', 3), '')::bigint[])
$rows$;

-- The locations of the selected rows that have been updated since, which may have changed their keys.
create or replace function synapsedb.updated_rows(reference integer) returns tid[] language plpgsql stable
set search_path = pg_catalog, pg_temp as $updated$
declare
    parts constant text[] := string_to_array(current_setting('synapsedb.selected_rows_' || reference), ' ');
    name constant text := parts[2]::oid::regclass;
begin
    return array(select latest from unnest(nullif(parts[4], '')::tid[]) place, currtid2(name, place) latest where latest <> place);
end
$updated$;

-- Like insert_borrowed(), but fails after a short wait.
create or replace function synapsedb.insert_borrowed_briefly(target regclass, keys text[], shards integer[], rows text[], digests bigint[])
returns void language sql set search_path = pg_catalog, pg_temp set lock_timeout = '100ms' as $briefly$
    select synapsedb.insert_borrowed(target, keys, shards, rows, digests)
$briefly$;

-- The same while a ticket holds commits until the statement reads other nodes. The transaction that has a copy of such a row must
-- be able to commit, and the ticket's snapshots are then out of date.
create or replace function synapsedb.insert_borrowed_at_cut(target regclass, keys text[], shards integer[], rows text[], digests bigint[])
returns void language plpgsql set search_path = pg_catalog, pg_temp as $cut$
begin
    perform synapsedb.insert_borrowed_briefly(target, keys, shards, rows, digests);
exception when lock_not_available then
    perform synapsedb.release_commits(current_setting('synapsedb.held_ticket')::uuid);
    perform synapsedb.insert_borrowed(target, keys, shards, rows, digests);
    perform synapsedb.reject_borrowed(target);
end
$cut$;

-- Runs after the statements whose rows were borrowed under synapsedb.borrows_early. If the replicas still lend the same rows, they had
-- them at the statements' snapshots too. The key of a request is an array of the branch and the sum of the rows' digests.
create or replace function synapsedb.check_early_borrowing() returns void language plpgsql
set search_path = pg_catalog, pg_temp set array_nulls = on set synapsedb.fetched_rows = 0 as $check$
declare
    ticket constant uuid := nullif(current_setting('synapsedb.ticket', true), '');
    request synapsedb.lock_request;
begin
    for request in select * from synapsedb.remove_lock_requests('synapsedb.borrowing_list', 2147483647) where cause = 'borrowing' loop
        continue when synapsedb.complete_shards(request.relation) = -1;
        perform from synapsedb.call_agent(ticket, 'borrower', request.digest, (request.key::jsonb -> 0) || '{"has_written": true}');
        if (select coalesce(sum((r::text[])[4]::bigint), 0) from synapsedb.call_agent(ticket, 'borrower', 0, null) r)
            <> (request.key::jsonb -> 1)::numeric
        then
            perform synapsedb.reject_borrowed(request.relation);
        end if;
    end loop;
end
$check$;

revoke all on function synapsedb.check_early_borrowing(), synapsedb.reject_borrowed(regclass),
    synapsedb.insert_borrowed_briefly(regclass, text[], integer[], text[], bigint[]),
    synapsedb.insert_borrowed_at_cut(regclass, text[], integer[], text[], bigint[]) from public;
