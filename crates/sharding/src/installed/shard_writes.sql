-- Writes to shards that this node lacks. The transaction borrows the rows that it may change: it inserts copies that no other
-- transaction sees, runs the statement as usual, and deletes them before it is prepared. Only the statement's changes are published.
-- The replicas vote on them, and compare the old rows with their own.

-- The keys of the rows that open transactions have borrowed or written in such shards. Without a shard, `key` is a condition whose
-- rows have been borrowed or will be from the shards `pending`, or it is `truncated`, or `upserted` and the key of a row that an
-- upsert has inserted.
create unlogged table if not exists synapsedb.borrowed_row (
    xid xid8 default pg_catalog.pg_current_xact_id(),
    relation regclass,
    key text collate "C",
    shard integer,
    is_written boolean not null default false,
    pending bigint,
    primary key (xid, relation, key)
);
-- The row_digest() of a borrowed row.
call synapsedb.ensure_column('synapsedb.borrowed_row', 'digest', 'bigint');
do $index$
begin
    if pg_catalog.to_regclass('synapsedb.borrowed_row_pending') is null then
        create index borrowed_row_pending on synapsedb.borrowed_row (xid, relation) where pending is not null;
    end if;
end
$index$;

-- Instructions for the agent that decodes the WAL; see placement/control.rs. Rows are deleted immediately.
create table if not exists synapsedb.stream_control (instruction text not null, id bigint primary key);

create or replace function synapsedb.control_stream(instruction text) returns void language plpgsql
set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $control$
declare
    place tid;
begin
    insert into synapsedb.stream_control values (instruction, synapsedb.entry_number()) returning ctid into place;
    delete from synapsedb.stream_control where ctid = place;
end
$control$;

-- Runs a statement as the table's owner, without triggers, and without publishing its changes.
create or replace function synapsedb.write_locally(target regclass, statement text) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $write$
begin
    perform synapsedb.control_stream('pause');
    perform synapsedb.call_without_triggers(synapsedb.role_for(array[target], true), synapsedb.table_search_path(target), statement);
    perform synapsedb.control_stream('resume');
end
$write$;

-- The shards of which the current transaction sees all rows on this node.
create or replace function synapsedb.complete_shards(target regclass) returns bigint language plpgsql stable
set search_path = pg_catalog, pg_temp as $complete$
begin
    perform from synapsedb.borrowed_row where (xid, relation, key) = (pg_current_xact_id_if_assigned(), target, 'truncated');
    return case when found then -1 else (synapsedb.local_shards(target)).stored end;
end
$complete$;

-- Records a write to a shard of a partially stored table, and returns whether this node stores the shard.
create or replace function synapsedb.note_shard_write(target regclass, shard integer, changes_shard boolean) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $note$
begin
    if changes_shard then
        raise exception 'cannot move a row of partially stored table % to another shard', target
            using errcode = 'feature_not_supported', hint = 'Delete the row, and insert a new one.';
    elsif current_setting('synapsedb.awaits_gate', true) is distinct from 'on' then
        perform synapsedb.queue_commit_gate();
    end if;
    if current_setting('transaction_isolation') <> 'read committed' then
        -- This fails if the placement has changed since the snapshot was taken.
        perform from synapsedb.placement where relation = target for share;
        if not found then
            raise exception 'the placement of table % has changed', target using errcode = 'serialization_failure';
        end if;
    end if;
    return (synapsedb.local_shards(target)).stored >> shard & 1 = 1;
end
$note$;

create or replace function synapsedb.track_written(target regclass, shard integer, old_key text, new_key text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $track$
declare
    depth text;
    stack text;
begin
    -- The planner calls no guard for the target of an INSERT. Without a ticket, the router has not expected this write.
    if coalesce(current_setting('synapsedb.ticket', true), '') = '' and current_setting('synapsedb.permit', true) <> '' then
        depth := current_setting('synapsedb.permit')::jsonb ->> 'depth';
        perform synapsedb.reject_unplanned(target) where depth is null or depth = 'top' and pg_trigger_depth() > 1;
    end if;
    if old_key is null then
        get diagnostics stack = pg_context;
        -- Only a nested statement has lines after that of the table's trigger.
        if strpos(substr(stack, strpos(stack, 'pg_synapsedb')), chr(10)) > 0 then
            perform synapsedb.check_nested_insert(target);
        end if;
    end if;
    perform synapsedb.require_votes(null, synapsedb.vote(shard));
    insert into synapsedb.borrowed_row (relation, key, shard, is_written)
    select target, k, track_written.shard, true from (values (old_key), (nullif(new_key, old_key))) v (k) where k is not null
    on conflict on constraint borrowed_row_pkey do update set is_written = true where not borrowed_row.is_written;
    if old_key is null and current_setting('synapsedb.is_upsert', true) = 'true' then
        insert into synapsedb.borrowed_row (relation, key) values (target, 'upserted' || new_key) on conflict do nothing;
    end if;
end
$track$;

-- The unique keys of the rows that the transaction has written to such shards, as the detail of a violation shows them. The rows
-- that an upsert has inserted are omitted: their violations come from concurrent inserts, which a retry would find.
create or replace function synapsedb.plain_keys(target regclass) returns table (index name, is_primary boolean, detail text)
language plpgsql set search_path = pg_catalog, pg_temp set synapsedb.permit = '{"depth": "any"}' as $keys$
declare
    keys constant text[] := array(select key from synapsedb.borrowed_row where (xid, relation) = (pg_current_xact_id(), target) and is_written
        except select substr(key, 9) from synapsedb.borrowed_row
        where (xid, relation) = (pg_current_xact_id(), target) and starts_with(key, 'upserted') limit 10000);
    i record;
begin
    for i in
        select relname, indisprimary, coalesce(pg_get_expr(indpred, indrelid), 'true') as predicate,
            (select string_agg(format('case num_nulls(%s) when 0 then concat(%1$s) else ''null'' end collate "C"',
                pg_get_indexdef(indexrelid, n, false)), ', ' order by n) from generate_series(1, indnkeyatts) n) as columns
        from pg_index join pg_class c on c.oid = indexrelid where indrelid = target and (indisunique or indisexclusion) and indisready and keys <> '{}'
    loop
        return query select i.relname, i.indisprimary, ')=(' || k || ')'
        from synapsedb.call_as(synapsedb.role_for(array[target], true), synapsedb.table_search_path(target),
            format('select concat_ws('', '', %s) from only %s where %s and %s', i.columns, target, synapsedb.has_keys(target, keys), i.predicate),
            'k text') as r (k text);
    end loop;
end
$keys$;

-- Puts them into a setting for the router, in the formats of a voter. The caller can read the setting too, so it lacks the values
-- that privileges or policies might hide. Without a key, the router reports its violation as a serialization failure.
create or replace function synapsedb.report_plain_keys() returns text language plpgsql
set search_path = pg_catalog, pg_temp as $invoker$
declare
    keys constant text := synapsedb.report_plain_keys_as(current_user) as verified;
begin
    return set_config('synapsedb.plain_keys', keys, true);
end
$invoker$;

create or replace function synapsedb.report_plain_keys_as(claimed name) returns text language plpgsql security definer
set search_path = pg_catalog, pg_temp set datestyle = iso set intervalstyle = postgres set timezone = utc set extra_float_digits = 3
set bytea_output = hex as $report$
declare
    caller constant name := synapsedb.verified_caller(claimed);
    target regclass;
    keys text := '';
begin
    for target in select distinct relation from synapsedb.borrowed_row where xid = pg_current_xact_id_if_assigned() loop
        continue when has_table_privilege(caller, target, 'select') is not true;
        select concat_ws(' ', keys, string_agg(
            encode(convert_to(nspname || '.' || k.index, 'UTF8'), 'hex') || ':' || encode(convert_to(k.detail, 'UTF8'), 'hex'), ' '))
        into keys from synapsedb.plain_keys(target) k, pg_class c join pg_namespace n on n.oid = relnamespace
        where c.oid = target and (is_primary or not exists (select from pg_policy where polrelid = target and polcmd <> '*'));
    end loop;
    return keys;
end
$report$;

create or replace function synapsedb.track_truncate() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $truncate$
begin
    perform synapsedb.refuse_rebuild(indexrelid) from pg_index where indrelid = tg_relid and not indisvalid;
    perform synapsedb.queue_commit_gate(), synapsedb.require_votes(null, (-1::bigint)::bit(64) || b'00');
    perform synapsedb.archive_entry(tg_relid, '{"reset": -1}');
    insert into synapsedb.borrowed_row (relation, key) values (tg_relid, 'truncated') on conflict do nothing;
    return null;
end
$truncate$;

-- On a replica, returns the rows to borrow, each as the text of an array of its key, its shard, the row and its digest. The caller's
-- `condition` runs with the caller's privileges, and `related` with those of the owner.
create or replace function synapsedb.lend_rows(target regclass, shards bigint, branch jsonb) returns setof text language plpgsql
set search_path = pg_catalog, pg_temp as $lend$
declare
    s constant record := synapsedb.row_sql(target, 't');
    condition text := coalesce(branch ->> 'related', 'true');
begin
    if branch ->> 'condition' <> 'true' then
        begin
            select format('t.ctid = any (%L::tid[])', array_agg(place)) into condition
            from synapsedb.call_as(quote_ident(branch ->> 'role')::regrole, branch ->> 'path',
                format('with synapsedb_1 as not materialized (select t.ctid from %s t where %s) table synapsedb_1', target, branch ->> 'condition'),
                'place tid') as r (place tid);
        exception when data_exception then
            -- The cause can be a row that the borrower has changed. It receives all rows, and its statement evaluates the condition.
            if (branch -> 'has_written')::boolean is not true then
                raise;
            end if;
        end;
    end if;
    return query select * from synapsedb.call_as(synapsedb.role_for(array[target], true), synapsedb.table_search_path(target),
        format('select array[%s, %s::text, row(t.*)::text, %s::text]::text from %s t where %s and %s', s.key_text, s.shard,
            (synapsedb.lock_sql(target, 't')).digest, target, synapsedb.in_shards(s.shard, shards), condition), 'value text') as r (value text);
end
$lend$;

-- Inserts borrowed rows. A row of a moving shard can be here already; it is current, and is locked so that it stays.
drop function if exists synapsedb.insert_borrowed(regclass, text[], integer[], text[]);
create or replace function synapsedb.insert_borrowed(target regclass, keys text[], shards integer[], rows text[], digests bigint[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $insert$
declare
    present text[];
    violated name;
    namespace name;
    relation_name name;
    cause text;
begin
    perform synapsedb.require_votes(null, bit_or(synapsedb.vote(shard))) from unnest(shards) shard;
    if (select incoming | leaving <> 0 from synapsedb.local_shards(target)) then
        present := array(select k from synapsedb.call_as(synapsedb.role_for(array[target], true), synapsedb.table_search_path(target),
            format('select k.k from unnest(%L::text[]) k (k) join %s t on %s for key share of t', keys, target, synapsedb.has_key(target)),
            'k text') as r (k text));
    end if;
    with missing as (select * from unnest(keys, shards, rows, digests) u (key, shard, value, digest) where key not in (select unnest(present))),
        tracked as (insert into synapsedb.borrowed_row (relation, key, shard, digest) select target, key, shard, digest from missing)
    select array_agg(value) into rows from missing;
    perform synapsedb.write_locally(target, format('insert into %s (%s) overriding system value select %2$s from unnest(%3$L::%1$s[])',
        target, string_agg(quote_ident(attname), ', '), rows))
    from pg_attribute where attrelid = target and attnum > 0 and not attisdropped and attgenerated = '';
-- The subtransaction also lets claim_row_locks() tell these rows from those that the transaction has written.
exception when unique_violation or exclusion_violation then
    get stacked diagnostics violated = constraint_name, namespace = schema_name, relation_name = table_name, cause = pg_exception_detail;
    if exists (select from synapsedb.plain_keys(target) k where k.index = violated and strpos(cause, k.detail) > 0) then
        raise exception using errcode = sqlstate, message = sqlerrm, constraint = violated, schema = namespace, table = relation_name;
    end if;
    raise exception 'could not serialize access due to a concurrent change of table %', target using errcode = 'serialization_failure';
-- The detail and the context of the original error contain rows that the caller may not be allowed to read.
when query_canceled or others then
    raise exception using errcode = sqlstate, message = sqlerrm;
end
$insert$;

-- Fails if rows have changed since an earlier statement borrowed them, because this statement could skip their copies.
create or replace function synapsedb.require_current_copies(target regclass, keys text[], rows text[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp set synapsedb.permit = '{"depth": "any"}' as $current$
begin
    if (select n > 0 from synapsedb.call_as(synapsedb.role_for(array[target], true), synapsedb.table_search_path(target),
        format('select from unnest(%L::text[], %L::text[]) k (k, r) where k.r::%s::text <> (select row(t.*)::text from %3$s t where %4$s)',
            keys, rows, target, synapsedb.has_key(target)), null) as r (n bigint))
    then
        raise serialization_failure using message = format('could not serialize access due to a concurrent change of table %s', target);
    end if;
exception when query_canceled or others then
    raise exception using errcode = sqlstate, message = sqlerrm;
end
$current$;

-- Fails if `branch` selects a copy that the replicas no longer return, because a statement could take it for an existing row.
create or replace function synapsedb.require_lent_copies(target regclass, shards bigint, branch jsonb, lent text[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $lent$
begin
    if exists (select from (select (r::text[])[1] from synapsedb.lend_rows(target, shards, branch) r except select unnest(lent)) l (k)
        where not (select is_written from synapsedb.borrowed_row where (xid, relation, key) = (pg_current_xact_id(), target, k collate "C")))
    then
        raise serialization_failure using message = format('could not serialize access due to a concurrent change of table %s', target);
    end if;
end
$lent$;

-- The caller may not be allowed to read the rows. Their reader is not a UUID, so branch_rows() cannot return them.
drop function if exists synapsedb.borrow_rows(regclass, bigint, text, jsonb);
create or replace function synapsedb.borrow_rows(caller name, target regclass, shards bigint, path text, selection jsonb) returns void
language plpgsql set search_path = pg_catalog, pg_temp set datestyle = iso set array_nulls = on set xmloption = content as $borrow$
declare
    ticket constant uuid := nullif(current_setting('synapsedb.ticket', true), '');
    batch record;
    branch jsonb;
    lent text[];
    total numeric := 0;
begin
    execute format('lock table only %s in row exclusive mode', target);
    shards := shards & ~synapsedb.complete_shards(target);
    if shards = 0 then
        return;
    end if;
    perform synapsedb.note_shard_write(target, 0, false);
    branch := synapsedb.branch_context(caller, array[target], path, selection ->> 'condition' <> 'true') || selection;
    perform set_config('synapsedb.has_borrowed', 'on', true) where selection ? 'condition';
    -- The keys are collected only if an earlier statement has left copies.
    select '{}' into lent from synapsedb.borrowed_row
    where selection ? 'condition' and (xid, relation) = (pg_current_xact_id(), target) and shards >> shard & 1 = 1 and not is_written limit 1;
    perform from synapsedb.call_agent(ticket, 'borrower', shards, branch || jsonb_build_object('has_written',
        exists (select from synapsedb.borrowed_row where (xid, relation) = (pg_current_xact_id(), target) and is_written)));
    for batch in
        select array_agg(r[1]) as keys, array_agg(r[2]::integer) as shards, array_agg(r[3]) as rows, array_agg(r[4]::bigint) as digests,
            is_written
        from (select b::text[] as r, sum(octet_length(b)) over (rows unbounded preceding) as bytes
            from synapsedb.call_agent(ticket, 'borrower', 0, null) b) lent
        left join lateral (select is_written from synapsedb.borrowed_row
            where (xid, relation, key) = (pg_current_xact_id(), target, r[1] collate "C") offset 0) known on true
        group by bytes / 1000000, is_written
    loop
        if batch.is_written is null and current_setting('synapsedb.held_ticket', true) <> '' then
            perform synapsedb.insert_borrowed_at_cut(target, batch.keys, batch.shards, batch.rows, batch.digests);
        elsif batch.is_written is null then
            perform synapsedb.insert_borrowed(target, batch.keys, batch.shards, batch.rows, batch.digests);
        elsif not batch.is_written and selection ? 'condition' then
            perform synapsedb.require_current_copies(target, batch.keys, batch.rows);
        end if;
        if lent is not null then
            lent := lent || batch.keys;
        end if;
        total := total + (select sum(digest) from unnest(batch.digests) digest);
    end loop;
    if current_setting('synapsedb.borrows_early', true) = 'on' then
        perform synapsedb.append_lock_request('synapsedb.borrowing_list', row(null, null, target, null,
            jsonb_build_array(branch, total)::text, shards, null, 0, 'borrowing', false)::synapsedb.lock_request);
    end if;
    if lent is not null then
        perform synapsedb.require_lent_copies(target, shards, branch, lent);
    end if;
end
$borrow$;

-- Called by a router before a statement that may change or lock the rows `t` that satisfy the condition.
create or replace function synapsedb.borrow(target regclass, shards bigint, condition text, path text) returns void
language plpgsql strict set search_path = pg_catalog, pg_temp as $invoker$
declare
    ignored text;
begin
    ignored := synapsedb.borrow_as(current_user, target, shards, condition, path) as verified;
end
$invoker$;

-- With a fallback like that of scan_shards().
create or replace function synapsedb.borrow(target regclass, shards bigint, condition text, path text, fallback text) returns void
language plpgsql strict set search_path = pg_catalog, pg_temp as $fallback$
begin
    perform synapsedb.borrow(target, shards, condition, path);
exception when data_exception then
    begin
        perform synapsedb.borrow(target, shards, fallback, path);
        return;
    exception when program_limit_exceeded then
    end;
    raise;
end
$fallback$;

-- Earlier versions have another result type.
drop function if exists synapsedb.borrow_as(name, regclass, bigint, text, text),
    synapsedb.borrow_conflicts_as(name, regclass, bigint, jsonb[]);
create or replace function synapsedb.borrow_as(claimed name, target regclass, shards bigint, condition text, path text) returns void
language plpgsql strict security definer set search_path = pg_catalog, pg_temp as $borrow$
declare
    caller constant name := synapsedb.verified_caller(claimed);
begin
    if not exists (select from synapsedb.placement where relation = target) then
        return;
    elsif caller is null
        or not has_any_column_privilege(caller, target, 'insert, update') and not has_table_privilege(caller, target, 'delete')
    then
        raise exception 'permission denied for table %', target using errcode = 'insufficient_privilege';
    end if;
    perform synapsedb.borrow_rows(caller, target, shards, path, jsonb_build_object('condition', condition));
end
$borrow$;

-- Like borrow(), for an upsert, which also conflicts with rows that its role cannot read. Each element of `indexes` maps columns of a
-- unique index to the text of an array of the inserted values.
create or replace function synapsedb.borrow_conflicts(target regclass, shards bigint, indexes jsonb[]) returns void
language plpgsql strict set search_path = pg_catalog, pg_temp as $invoker$
declare
    ignored text;
begin
    ignored := synapsedb.borrow_conflicts_as(current_user, target, shards, indexes) as verified;
end
$invoker$;

create or replace function synapsedb.borrow_conflicts_as(claimed name, target regclass, shards bigint, indexes jsonb[]) returns void
language plpgsql strict security definer set search_path = pg_catalog, pg_temp as $conflicts$
declare
    caller constant name := synapsedb.verified_caller(claimed);
    described constant jsonb := synapsedb.describe_table(target);
    condition text;
begin
    if described is null then
        return;
    elsif caller is null or not has_any_column_privilege(caller, target, 'insert') then
        raise exception 'permission denied for table %', target using errcode = 'insufficient_privilege';
    end if;
    select string_agg(coalesce((select string_agg(format('t.%I = any (%L)', key, value), ' and ') from jsonb_each_text(i)
        where key = described ->> 'key' or described -> 'unique' @> jsonb_build_array(jsonb_build_array(key))), 'true'), ' or ')
    into condition from unnest(indexes) i;
    perform synapsedb.borrow_rows(caller, target, shards, null, jsonb_build_object('condition', 'true', 'related', '(' || condition || ')'));
end
$conflicts$;

-- Borrows the rows that a foreign key connects with a written row, once per transaction. BEFORE triggers only collect the
-- conditions, so that a statement needs few requests.
create or replace function synapsedb.borrow_related(target oid, shards bigint, condition text, timing text) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $related$
declare
    batch record;
begin
    if shards & ~(synapsedb.local_shards(target)).stored = 0 then
        return;
    end if;
    insert into synapsedb.borrowed_row (relation, key, pending) values (target, condition, shards) on conflict do nothing;
    if found then
        perform synapsedb.require_votes(null, reverse(shards::bit(64)::text)::bit(66));
    end if;
    if timing = 'AFTER' then
        for batch in select * from synapsedb.take_pending(target, condition) loop
            perform synapsedb.borrow_rows(session_user, target, batch.shards, null, jsonb_build_object('related', batch.condition));
        end loop;
    end if;
end
$related$;

-- All pending conditions of a table in batches, if `wanted` is one of them.
create or replace function synapsedb.take_pending(target regclass, wanted text) returns table (shards bigint, condition text) language plpgsql
set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $take$
begin
    if (select pending from synapsedb.borrowed_row where (xid, relation, key) = (pg_current_xact_id(), target, wanted collate "C")) <> 0 then
        return query select bit_or(pending), '(' || string_agg(key, ' or ') || ')' collate "default" from (
            select *, row_number() over () as n from synapsedb.borrowed_row
            where (xid, relation) = (pg_current_xact_id(), target) and pending is not null) listed group by n / 200;
        update synapsedb.borrowed_row set pending = null where (xid, relation) = (pg_current_xact_id(), target) and pending is not null;
    end if;
end
$take$;

-- Deletes the rows that this node must not keep. It keeps what it has written to a shard that it is receiving.
create or replace function synapsedb.return_borrowed() returns void language plpgsql
set search_path = pg_catalog, pg_temp set intervalstyle = postgres as $return$
declare
    target regclass;
    incoming bigint;
    keys text[];
begin
    perform synapsedb.claim_parents();
    for target in select distinct relation from synapsedb.borrowed_row where xid = pg_current_xact_id() loop
        perform synapsedb.check_index_builds(target), synapsedb.archive_written(target);
        incoming := (synapsedb.local_shards(target)).incoming;
        for keys in
            select array_agg(key) from (select key, row_number() over () as n from synapsedb.borrowed_row
                where (xid, relation) = (pg_current_xact_id(), target) and shard is not null
                    and not (is_written and incoming >> shard & 1 = 1)) tracked
            group by n / 10000
        loop
            perform synapsedb.write_locally(target, format('delete from only %s where %s', target, synapsedb.has_keys(target, keys)));
        end loop;
        delete from synapsedb.borrowed_row where (xid, relation) = (pg_current_xact_id(), target);
    end loop;
end
$return$;

-- Called by a router before a write. Deletes the copies that earlier statements have neither changed nor locked, because their owners
-- do not protect them. A cursor, or a foreign key that has fetched rows of the table, may still need them.
create or replace function synapsedb.return_unused_copies() returns void language plpgsql security definer
set search_path = pg_catalog, pg_temp set synapsedb.permit = '{"depth": "any"}' as $unused$
declare
    target regclass;
    keys text[];
begin
    if current_setting('synapsedb.has_borrowed', true) is distinct from 'on'
        or exists (select from pg_cursors where name <> '' and strpos(statement, 'return_unused_copies') = 0)
    then
        return;
    end if;
    perform set_config('synapsedb.has_borrowed', '', true);
    for target, keys in
        select relation, array_agg(key) filter (where shard is not null) from synapsedb.borrowed_row
        where xid = pg_current_xact_id() and not is_written and (shard is not null or not starts_with(key, 'upserted'))
        group by relation having every(shard is not null)
    loop
        keys := array(select k from synapsedb.call_as(synapsedb.role_for(array[target], true), synapsedb.table_search_path(target),
            format('select k.k from unnest(%L::text[]) k (k) where (select t.xmax = ''0'' from only %s t where %s)',
                keys, target, synapsedb.has_key(target)), 'k text') as r (k text));
        continue when keys = '{}';
        perform synapsedb.write_locally(target, format('delete from only %s where %s', target, synapsedb.has_keys(target, keys)));
        delete from synapsedb.borrowed_row where (xid, relation) = (pg_current_xact_id(), target) and key = any (keys);
    end loop;
end
$unused$;

-- A condition for the rows with these keys, which uses the index whatever the statistics say.
create or replace function synapsedb.has_keys(target regclass, keys text[]) returns text language sql stable
set search_path = pg_catalog, pg_temp as $keys$
    select format('ctid = any (array(select (select t.ctid from only %s t where %s) from unnest(%L::text[]) k (k)))',
        target, synapsedb.has_key(target), keys)
$keys$;

revoke all on function synapsedb.control_stream(text), synapsedb.write_locally(regclass, text), synapsedb.track_truncate(),
    synapsedb.lend_rows(regclass, bigint, jsonb), synapsedb.require_lent_copies(regclass, bigint, jsonb, text[]),
    synapsedb.plain_keys(regclass), synapsedb.return_borrowed() from public;
