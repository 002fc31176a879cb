-- Lists the row locks that a transaction must also take on other nodes (docs/decisions/090-row-locks-on-the-owner.md). A router takes
-- the list after each request. The modes are numbered from 1 for FOR KEY SHARE to 4 for FOR UPDATE.

-- The rows form linked lists, whose heads are settings. An index would cause conflicts between serializable transactions.
create unlogged table if not exists synapsedb.lock_request (
    xid xid8 not null,
    previous tid,
    relation regclass not null,
    -- The row's shard, or 64 in an undistributed table. If it is null, `key` is a condition for the referenced rows `t`.
    vote integer,
    key text not null,
    -- Null for a row version that only this transaction has.
    digest bigint,
    place tid,
    mode integer not null,
    cause text not null,
    locks_copies boolean not null
);

-- The clause that takes a lock.
create or replace function synapsedb.lock_clause(mode integer) returns text language sql immutable
    return ('{for key share, for share, for no key update, for update}'::text[])[mode];

-- Whether this node owns the rows with this vote.
create or replace function synapsedb.owns_rows(vote integer) returns boolean language sql volatile
    return case when vote = 64 then pg_catalog.pg_sequence_last_value('synapsedb.primary_gate'::regclass) is not distinct from 1
        else synapsedb.owns_shard(vote) end;

-- A hash that is equal for equal rows on all nodes.
create or replace function synapsedb.row_digest(value record) returns bigint language plpgsql stable
set search_path = pg_catalog, pg_temp set datestyle = iso set intervalstyle = postgres set timezone = utc set extra_float_digits = 3
set bytea_output = hex set lc_monetary = 'C' set quote_all_identifiers = off as $digest$
begin
    return hashtextextended(format('%s', value) collate "C", 0);
end
$digest$;

-- SQL for a row with this alias: its vote, key and digest. Without a primary key, the digest is the key. Unquoted, some column
-- names would be keywords in a trigger.
create or replace function synapsedb.lock_sql(target regclass, alias text, out vote text, out key text, out digest text)
language plpgsql stable set search_path = pg_catalog, pg_temp set quote_all_identifiers = on as $sql$
begin
    select format('synapsedb.row_digest(row(%s))', string_agg(format('%s.%I', alias, attname), ', ' order by attname)) into digest
    from pg_attribute where attrelid = target and attnum > 0 and not attisdropped and attgenerated = '';
    select coalesce(s.shard, '64'), coalesce(s.key_text, digest || '::text') into vote, key from synapsedb.row_sql(target, alias) s;
end
$sql$;

-- Whether a foreign key always connects rows of one owner.
create or replace function synapsedb.is_colocated(reference pg_catalog.pg_constraint) returns boolean language plpgsql stable
set search_path = pg_catalog, pg_temp as $colocated$
declare
    parent constant smallint := (select key from synapsedb.distribution where relation = reference.confrelid);
    child constant smallint := (select key from synapsedb.distribution where relation = reference.conrelid);
begin
    return coalesce(reference.conkey[array_position(reference.confkey, parent)] = child, parent is null and child is null);
end
$colocated$;

-- Whether other nodes than a row's owner can reference it. They lock only their copies, so FOR UPDATE must lock these too.
create or replace function synapsedb.has_remote_children(target regclass) returns boolean language plpgsql stable
set search_path = pg_catalog, pg_temp as $children$
begin
    return exists (select from pg_trigger g join pg_constraint k on k.oid = g.tgconstraint
        where g.tgrelid = target and k.contype = 'f' and k.confrelid = target and not synapsedb.is_colocated(k));
end
$children$;

-- Appends to a list. The INFO message makes a router take the lists.
create or replace function synapsedb.append_lock_request(list text, request synapsedb.lock_request) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $append$
declare
    head tid;
    ignored text;
begin
    request.xid := pg_current_xact_id();
    request.previous := nullif(current_setting(list, true), '');
    insert into synapsedb.lock_request select (request).* returning ctid into head;
    ignored := set_config(list, head::text, true);
    if request.previous is null then
        raise info 'the transaction needs row locks on other nodes' using errcode = 'SY004', column = 'due';
    end if;
end
$append$;

-- Removes and returns at most so many requests of a list.
create or replace function synapsedb.remove_lock_requests(list text, rows_max integer) returns setof synapsedb.lock_request
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $remove$
declare
    head tid := nullif(current_setting(list, true), '');
    request synapsedb.lock_request;
begin
    while head is not null and rows_max > 0 loop
        delete from synapsedb.lock_request where ctid = head and xid = pg_current_xact_id() returning * into request;
        head := request.previous;
        rows_max := rows_max - 1;
        exit when not found;
        return next request;
    end loop;
    perform set_config(list, coalesce(head::text, ''), true);
end
$remove$;

-- Requests the lock on a row version that `writer` has created. The cause is `lock`, `write`, `reference`, `any_lock` if no
-- known locking clause names the table, `upsert_lock` or `trigger_lock`.
create or replace function synapsedb.request_row_lock(target regclass, vote integer, row_key text, row_digest bigint, place tid,
    writer xid, mode integer, cause text, locks_copies boolean) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $request$
declare
    is_own constant boolean := synapsedb.is_own_xid(writer);
    borrowed synapsedb.borrowed_row;
begin
    if is_own and exists (select from synapsedb.placement where relation = target) then
        select * into borrowed from synapsedb.borrowed_row b where (b.xid, b.relation, b.key) = (pg_current_xact_id(), target, row_key collate "C");
    end if;
    if mode = 1 and (cause = 'upsert_lock' or cause = 'any_lock' and not is_own and synapsedb.has_remote_children(target)) then
        -- It is the trace of the upsert's update, or the lock of a foreign key. FOR UPDATE locks this copy too.
        return;
    elsif current_setting('synapsedb.ddl_epoch', true) not in ('', 'none') and (cause = 'lock' or cause = 'any_lock' and mode > 1)
        and not synapsedb.owns_rows(vote) and not synapsedb.is_new_table(target)
    then
        raise exception 'cannot lock rows of table % on other nodes in a transaction that has changed the schema', target
            using errcode = 'feature_not_supported', hint = 'Commit the schema change first, or omit the locking clause.';
    end if;
    cause := split_part(cause, '_', -1);
    if (cause, mode) = ('lock', 1) and is_own and borrowed.is_written is not false then
        -- An update reduces any lock on the old version to this mode.
        select 'earlier_lock', 4, synapsedb.has_remote_children(target) into cause, mode, locks_copies;
    end if;
    if synapsedb.owns_rows(vote) and (not locks_copies
        or pg_sequence_last_value('synapsedb.shard_gate'::regclass) = -1 and synapsedb.owns_rows(64))
    then
        return;
    elsif is_own then
        row_digest := borrowed.digest;
    end if;
    perform synapsedb.append_lock_request('synapsedb.row_lock_list',
        row(null, null, target, vote, row_key, row_digest, place, mode, cause, locks_copies)::synapsedb.lock_request);
end
$request$;

-- Requests the lock that a foreign key takes on the rows `t` that satisfy the condition. find_row_locks() looks them up.
create or replace function synapsedb.request_parent_lock(target oid, condition text) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $request$
begin
    perform synapsedb.append_lock_request('synapsedb.parent_lock_list',
        row(null, null, target, null, condition, null, null, 1, 'reference', false)::synapsedb.lock_request);
end
$request$;

-- SQL for a trigger: whether the row is deleted, or one of these columns changes.
create or replace function synapsedb.removes_values(target regclass, columns smallint[]) returns text language sql stable
set search_path = pg_catalog, pg_temp set quote_all_identifiers = on as $removes$
    select format('(tg_op = ''DELETE'' or record_image_ne(row(%s), row(%s)))',
        string_agg(format('old.%I', attname), ', ' order by attnum), string_agg(format('new.%I', attname), ', ' order by attnum))
    from pg_attribute where attrelid = target and attnum = any (columns)
$removes$;

-- The statements with which a row trigger requests the locks of an update or a delete. The cause is `write`, or `trigger_lock` if a
-- later trigger can still change or skip the row.
create or replace function synapsedb.write_lock_code(target regclass, cause text) returns text language plpgsql stable
set search_path = pg_catalog, pg_temp as $code$
declare
    is_exclusive constant text := synapsedb.removes_values(target, array(select unnest((indkey::smallint[])[0:indnkeyatts - 1])
        from pg_index where cause = 'write' and indrelid = target and indisunique and indexprs is null and indpred is null));
begin
    return format('if tg_op <> ''INSERT'' then shard := %s; if not synapsedb.owns_rows(shard) or %s then '
            'perform synapsedb.request_row_lock(tg_relid, shard, %s, %s, old.ctid, old.xmin, 3 + %s::integer, %L, %2$s); '
            'end if; end if; -- types %7$s',
        s.vote, case when synapsedb.has_remote_children(target) then is_exclusive else 'false' end, s.key, s.digest, is_exclusive, cause,
        array(select atttypid from pg_attribute where attrelid = target and attnum > 0 order by attnum))
    from synapsedb.lock_sql(target, 'old') s;
end
$code$;

-- Counts the running updates of a partitioned table and of its partitioned partitions.
create or replace function synapsedb.count_partitioned_updates() returns trigger language plpgsql
set search_path = pg_catalog, pg_temp as $count$
declare
    name constant text := 'synapsedb.running_updates_' || pg_partition_root(tg_relid)::oid;
    running constant integer := coalesce(nullif(current_setting(name, true), ''), '0');
    ignored text;
begin
    ignored := set_config(name, greatest(running + case tg_when when 'BEFORE' then 1 else -1 end, 0)::text, true);
    return null;
end
$count$;

-- Rejects the deletion of another owner's row if an update may have moved the row to another partition. The owner would only delete
-- it, and a concurrent update there would find no row instead of failing.
create or replace function synapsedb.check_partition_move(target regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $check$
begin
    if current_setting('synapsedb.running_updates_' || pg_partition_root(target)::oid, true) not in ('', '0')
        and coalesce(current_setting('synapsedb.ddl_epoch', true), '') in ('', 'none')
    then
        raise exception 'cannot move a row of table % to another partition on a node that does not own the row', pg_partition_root(target)
            using errcode = 'feature_not_supported', detail = 'No rows were changed.',
                hint = 'Name the row''s shard key in the first statement of the transaction, or delete the row and insert it again.';
    end if;
end
$check$;

-- The statements that request the locks on the parents of a row of another owner; null if it has none there. The votes check the
-- deferred foreign keys.
create or replace function synapsedb.parent_lock_code(target regclass) returns text language plpgsql stable
set search_path = pg_catalog, pg_temp as $code$
begin
    return format('if tg_op <> ''DELETE'' then shard := %s; if not synapsedb.owns_rows(shard) then ', (synapsedb.lock_sql(target, 'new')).vote)
        || string_agg(format('if (tg_op = ''INSERT'' or record_image_ne(row(%s), row(%s))) and num_nulls(%2$s) = 0 then '
            'perform synapsedb.request_parent_lock(%3$s, concat_ws('' and '', %4$s)); end if;', c.before, c.after, k.confrelid, c.conditions),
            ' ' order by k.oid) || ' end if; end if;'
    from pg_trigger g join pg_constraint k on k.oid = g.tgconstraint, synapsedb.foreign_key_code(k, true) c
    where g.tgrelid = target and g.tgfoid = 'pg_catalog."RI_FKey_check_ins"'::regproc and not k.condeferred and synapsedb.is_colocated(k);
end
$code$;

-- Whether a default, constraint, policy or view of a relation calls a routine that takes its own snapshots.
create or replace function synapsedb.has_volatile_code(relation oid) returns boolean language plpgsql stable
set search_path = pg_catalog, pg_temp as $volatile$
begin
    return exists (select from pg_depend part join pg_depend used using (classid, objid) join pg_proc p on p.oid = used.refobjid
        where (part.refclassid, part.refobjid, used.refclassid) = ('pg_class'::regclass, relation, 'pg_proc'::regclass)
            and part.deptype in ('a', 'i') and part.classid not in ('pg_trigger'::regclass, 'pg_statistic_ext'::regclass)
            and p.provolatile = 'v' and p.probin is null);
end
$volatile$;

-- Called by a router. Sends it requests as INFO messages, which no client of an endpoint receives, because their keys can belong to
-- rows that the role cannot read. `batch` is returned by the next call, unless the transaction rolls back to an earlier savepoint.
create or replace function synapsedb.take_row_locks(batch integer, rows_max integer) returns text language plpgsql security definer
set search_path = pg_catalog, pg_temp set quote_all_identifiers = off as $take$
declare
    earlier_batch constant text := current_setting('synapsedb.row_lock_batch', true);
    request synapsedb.lock_request;
    messages text[];
    message text;
    tables text[];
    locked_tables oid[];
    has_triggers boolean;
    -- For check_remote_locks().
    requested oid[] := string_to_array(coalesce(current_setting('synapsedb.remotely_locked', true), ''), ' ');
begin
    for request in select r.* from synapsedb.remove_lock_requests('synapsedb.row_lock_list', rows_max) r
        where exists (select from pg_class where oid = r.relation)
    loop
        if current_setting('synapsedb.ddl_epoch', true) not in ('', 'none') then
            -- The other nodes lack the transaction's definitions. This drains the table instead.
            perform synapsedb.require_votes(request.relation, synapsedb.vote(request.vote))
            where request.cause like '%lock' and not synapsedb.owns_rows(request.vote);
            continue;
        end if;
        requested := array_remove(requested, request.relation::oid) || request.relation::oid;
        locked_tables := coalesce(locked_tables,
            array(select relation from pg_lock_status() where pid = pg_backend_pid() and mode = 'RowShareLock'));
        messages := messages || encode(convert_to(json_build_object('table', request.relation::text, 'key', request.key,
            'vote', request.vote, 'digest', request.digest, 'place', request.relation::oid || ' ' || request.place::text,
            'mode', request.mode, 'cause', request.cause, 'locks_copies', request.locks_copies,
            'always_waits', request.relation <> all (locked_tables))::text, 'UTF8'), 'hex');
    end loop;
    -- No code of a user runs after this message.
    raise info 'the row locks follow' using errcode = 'SY004', column = 'start';
    foreach message in array coalesce(messages, '{}') loop
        raise info using errcode = 'SY004', column = 'row', message = message;
    end loop;
    perform set_config('synapsedb.row_lock_batch', batch::text, true),
        set_config('synapsedb.remotely_locked', array_to_string(requested, ' '), true);
    select array_agg(distinct nspname || '.' || relname),
        bool_or(l.mode = 'RowExclusiveLock' and (relhasrules or exists (select from pg_trigger where tgrelid = c.oid and not tgisinternal))
            or synapsedb.has_volatile_code(c.oid))
    into tables, has_triggers from pg_lock_status() l join pg_class c on c.oid = l.relation join pg_namespace n on n.oid = relnamespace
    where messages is not null and l.pid = pg_backend_pid() and relkind in ('r', 'p', 'v') and nspname not in ('pg_catalog', 'synapsedb');
    return encode(convert_to(json_build_object('transaction', pg_current_xact_id_if_assigned()::text, 'batch', coalesce(nullif(earlier_batch, ''), '0')::integer,
        'has_more', current_setting('synapsedb.row_lock_list', true) <> '', 'start_us', (extract(epoch from now()) * 1000000)::bigint,
        'keeps_snapshot', current_setting('transaction_isolation') in ('repeatable read', 'serializable'),
        'lock_timeout_ms', (extract(epoch from current_setting('lock_timeout')::interval) * 1000)::bigint,
        'statement_timeout_ms', (extract(epoch from current_setting('statement_timeout')::interval) * 1000)::bigint,
        'has_triggers', has_triggers is true, 'tables', coalesce(tables, '{}'))::text, 'UTF8'), 'hex');
end
$take$;

-- Called by a router before the commit, with the votes for the rows that other nodes have locked. A vote keeps these locks until its
-- node has committed, even if the agent restarts. A transaction without writes has nothing to protect.
create or replace function synapsedb.require_lock_votes(votes bit, locks_copies boolean) returns void language plpgsql security definer
set search_path = pg_catalog, pg_temp as $require$
begin
    if coalesce(current_setting('synapsedb.ddl_epoch', true), '') in ('', 'none') and exists (
        select from pg_lock_status() l join pg_class c on c.oid = l.relation
        where l.pid = pg_backend_pid() and l.mode = 'RowExclusiveLock' and c.relkind = 'r' and c.relpersistence = 'p'
            and c.relnamespace not in ('pg_catalog'::regnamespace, 'synapsedb'::regnamespace))
    then
        perform synapsedb.require_votes(null, votes::bit(66));
        -- A copy would otherwise be released before its node shows the commit, and the writer of a child could read older rows.
        perform synapsedb.require_all_owners(null), synapsedb.require_votes(null, synapsedb.vote(64)) where locks_copies;
    end if;
end
$require$;

-- Called by a router whose transaction waits for other nodes. Returns whether these wait for the transaction in turn: it blocks an
-- apply worker, or the agent needs one of the row versions whose locks it has not obtained from their owners. The location (0,0)
-- stands for a table lock, whose holder's vote can need any row or index entry.
create or replace function synapsedb.blocks_agent(places text[]) returns boolean language plpgsql security definer
set search_path = pg_catalog, pg_temp as $blocks$
begin
    perform pg_stat_clear_snapshot();
    return exists (select from pg_lock_status() l join pg_stat_get_activity(null) a using (pid)
        where pg_get_userbyid(a.usesysid) = current_user and a.datid = (select oid from pg_database where datname = current_database())
            and case when l.locktype = 'tuple' and format('%s (%s,%s)', l.relation, l.page, l.tuple) = any (places) then true
                when not l.granted and (a.application_name like 'synapsedb apply %' or strpos(places::text, '(0,0)') > 0)
                    then pg_backend_pid() = any (pg_blocking_pids(a.pid)) end);
end
$blocks$;

revoke all on function synapsedb.append_lock_request(text, synapsedb.lock_request), synapsedb.remove_lock_requests(text, integer),
    synapsedb.request_row_lock(regclass, integer, text, bigint, tid, xid, integer, text, boolean),
    synapsedb.request_parent_lock(oid, text), synapsedb.count_partitioned_updates(), synapsedb.check_partition_move(regclass) from public;
