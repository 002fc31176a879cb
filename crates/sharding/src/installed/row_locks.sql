-- Finds the rows that a statement has locked without writing them. PostgreSQL has no trigger for that.

-- The transactions that a row's `xmax` can stand for. SQL cannot tell whether it is a transaction or a multixact, so both are tried.
create or replace function synapsedb.xmax_members(locker xid, oldest_multixact xid) returns xid[] language plpgsql
set search_path = pg_catalog, pg_temp as $members$
begin
    if locker = '0' then
        return '{}';
    elsif mxid_age(locker) between 1 and mxid_age(oldest_multixact) then
        return locker || array(select xid from pg_get_multixact_members(locker));
    end if;
    return array[locker];
end
$members$;

-- Like pg_xact_status(); null if the number is not that of a recent transaction.
create or replace function synapsedb.xid_status(member xid) returns text language plpgsql
set search_path = pg_catalog, pg_temp as $status$
declare
    own constant bigint := pg_current_xact_id()::text::bigint;
begin
    return pg_xact_status(greatest(own + ((member::text::bigint - own + 2147483648) & 4294967295) - 2147483648, 0)::text::xid8);
exception when invalid_parameter_value then
    return null;
end
$status$;

-- Whether the current transaction, or one that began to write later, locks a row version. A subtransaction has a later ID, and SQL
-- cannot tell whose it is. With `is_certain`, only the top-level transaction counts.
create or replace function synapsedb.may_hold_row_lock(locker xid, oldest_multixact xid, is_certain boolean) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp cost 10000 as $hold$
declare
    own constant bigint := pg_current_xact_id()::text::bigint;
    member xid;
    distance bigint;
begin
    foreach member in array synapsedb.xmax_members(locker, oldest_multixact) loop
        distance := (member::text::bigint - own) & 4294967295;
        if distance = 0 or distance < 2147483648 and not is_certain and synapsedb.xid_status(member) = 'in progress' then
            return true;
        end if;
    end loop;
    return false;
end
$hold$;

-- Those of the row versions that the transaction has locked in this mode or a stronger one. A subtransaction tries to lock them, and
-- PostgreSQL does not record it as a locker if the transaction has the lock already.
create or replace function synapsedb.held_places(target regclass, places tid[], mode integer) returns tid[] language plpgsql
set search_path = pg_catalog, pg_temp as $held$
declare
    role constant oid := synapsedb.role_for(array[target], true);
    oldest constant xid := (select relminmxid from pg_class where oid = target);
    probe xid;
    held tid[];
begin
    insert into synapsedb.lock_request values (pg_current_xact_id(), null, target, null, '', null, null, mode, '', false) returning xmin into probe;
    held := array(select place from synapsedb.call_as(role, null, format('select ctid from only %s where ctid = any (%L) %s skip locked',
        target, places, synapsedb.lock_clause(mode)), 'place tid') as r (place tid));
    held := array(select place from synapsedb.call_as(role, null, format('select ctid, xmax from only %s where ctid = any (%L)', target, held),
        'place tid, locker xid') as r (place tid, locker xid) where probe <> all (synapsedb.xmax_members(locker, oldest)));
    raise using errcode = 'SY0B2';
exception when sqlstate 'SY0B2' then
    return held;
-- Another transaction has updated a row since the snapshot, so this one holds at most FOR KEY SHARE on that row.
when serialization_failure then
    return array(select unnest(synapsedb.held_places(target, array[place], mode)) from unnest(places) place where cardinality(places) > 1);
end
$held$;

-- A value that a router has encoded as `t` (text format) or `b` (binary format) and hexadecimal digits, as SQL; null if it is not
-- certain to be a value of the key type.
create or replace function synapsedb.decode_key(encoded text, type text) returns text language plpgsql immutable
set search_path = pg_catalog, pg_temp as $decode$
declare
    digits constant text := substr(encoded, 2);
    value text;
begin
    if encoded like 'b%' and type <> 'text' then
        return case when type = 'uuid' and length(digits) = 32 then quote_literal(digits)
            when type = 'integer' and length(digits) in (4, 8, 16)
                then (('x' || digits)::bit(64)::bigint >> 64 - 4 * length(digits))::text end;
    elsif digits !~ '^([2-7].)*$' then
        -- Other characters depend on the client's encoding.
        return null;
    end if;
    value := convert_from(decode(digits, 'hex'), 'UTF8');
    return case when type = 'integer' and value ~ '^-?[0-9]{1,19}$' then case when abs(value::numeric) < 2::numeric ^ 63 then value end
        when type = 'text' or type = 'uuid' and value ~* '^([0-9a-f]{4}-?){7}[0-9a-f]{4}$' then quote_literal(value) end;
end
$decode$;

-- Runs a statement of the owner without the table's triggers and rules, and returns the number of rows.
create or replace function synapsedb.call_without_triggers(role oid, path text, statement text) returns bigint language plpgsql
set search_path = pg_catalog, pg_temp set session_replication_role = replica
set synapsedb.is_internal_write = on as $call$
begin
    return (select n from synapsedb.call_as(role, path, statement, null) as r (n bigint));
end
$call$;

-- Rejects the commit of a transaction whose computed SQL has locked a distributed table against writes, because the other owners
-- have continued to write. TRUNCATE is exempt, because all owners vote on it. The locks of DDL cannot be distinguished from explicit
-- ones, so a transaction with DDL drains the tables instead, which fails if another owner has written to them.
create or replace function synapsedb.check_table_locks() returns void language plpgsql security definer
set search_path = pg_catalog, pg_temp as $check$
declare
    tables constant oid[] := array(select relation from pg_lock_status()
        where pid = pg_backend_pid() and mode in ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
            and relation in (select relation::oid from synapsedb.distribution));
    locked regclass;
begin
    if current_setting('synapsedb.ddl_epoch', true) not in ('', 'none') then
        perform synapsedb.drain(tables, null, true);
        return;
    end if;
    select oid into locked from pg_class where oid = any (tables) and relkind = 'r' and not synapsedb.is_own_xid(xmin);
    if found then
        raise exception 'cannot lock distributed table % against writes', locked using errcode = 'feature_not_supported',
            detail = 'The lock did not hold on the other shard owners. The transaction was rolled back.',
            hint = 'Use row locks or an advisory lock.';
    end if;
end
$check$;

-- A condition for the rows of a table that have these values, and SQL for the shards of their keys. Each is null if there is none.
-- The statement has named the table or its `ancestor`.
create or replace function synapsedb.claim_condition(caller name, target oid, ancestor oid, columns jsonb, out condition text, out shards text)
language plpgsql set search_path = pg_catalog, pg_temp as $condition$
begin
    select string_agg(format('%I%s in (%s)', a.attname, synapsedb.operand_cast(a.atttypid, 'anyelement'::regtype),
            list.text), ' and '),
        min(list.bits) filter (where (a.attrelid, a.attnum) in (select relation, key from synapsedb.distribution))
    into condition, shards
    from jsonb_each(columns) e join pg_attribute a on (a.attrelid, a.attname) = (target, e.key::name),
        synapsedb.key_type(a.atttypid) type,
        lateral (select string_agg(decoded, ', ') as text, string_agg(format('(1::bigint << synapsedb.shard_of((%s)::%s))',
                decoded, replace(type, 'integer', 'bigint')), ' | ') as bits
            from jsonb_array_elements_text(e.value) v, synapsedb.decode_key(v, type) decoded
            having count(decoded) = count(*) and count(*) > 0) list
    -- The effect must not reveal values that the role cannot read.
    where type is not null and has_column_privilege(caller,
        ancestor, (select attnum from pg_attribute where (attrelid, attname) = (ancestor, a.attname)), 'select');
end
$condition$;

-- Omits the values that the transaction can have changed since it locked the rows. The lock of that update suffices, unless a foreign
-- key references the table.
create or replace function synapsedb.unchanged_values(target oid, columns jsonb) returns jsonb language plpgsql
set search_path = pg_catalog, pg_temp as $values$
declare
    others constant text[] := array(select jsonb_object_keys(columns) except select attname::text from pg_attribute
        where attrelid = target and (attnum in (select unnest(indkey::smallint[]) from pg_index where indrelid = target and indisprimary)
            or attnum = (select key from synapsedb.distribution where relation = target)));
begin
    if others = '{}' or not exists (select from pg_trigger where tgrelid = target and tgisinternal and tgconstrrelid <> 0
        and tgfoid not in ('"RI_FKey_check_ins"'::regproc, '"RI_FKey_check_upd"'::regproc))
    then
        return columns;
    end if;
    return case when exists (select from pg_lock_status() where (pid, relation, mode) = (pg_backend_pid(), target, 'RowExclusiveLock'))
        then columns - others else columns end;
end
$values$;

-- The values of an element of the argument of locked_tables() that the stored rows are certain to have. A trigger can change those of
-- an upsert, and the statement may have named a view with the table's name, whose columns can be others.
create or replace function synapsedb.claimed_values(target oid, ancestor oid, claim jsonb) returns jsonb language plpgsql
set search_path = pg_catalog, pg_temp as $values$
declare
    columns jsonb := claim -> 1;
    view oid;
begin
    if claim ->> 2 = 'upsert' and exists (select from pg_trigger where tgrelid = target and tgtype & 7 = 7 and not tgisinternal) then
        return '{}';
    end if;
    for view in select oid from pg_class where relname = (claim ->> 0)::name and relkind = 'v' loop
        continue when not exists (select from pg_lock_status() where (pid, relation) = (pg_backend_pid(), view));
        columns := columns - array(select jsonb_object_keys(columns) except
            select v.attname::text from pg_attribute v join pg_attribute t using (attname), pg_rewrite
            where (v.attrelid, t.attrelid, ev_class, ev_type) = (view, ancestor, view, '1')
                and synapsedb.tree_returns_column(ev_action::text, v.attnum, ancestor, t.attnum));
    end loop;
    return synapsedb.unchanged_values(target, columns);
end
$values$;

-- The tables in which the transaction may have locked rows, each with a condition for these rows, and the shards of their keys.
-- `locks` is an array of [table name, {column: [values]}]: the locked rows are among those with these values. A null name stands for
-- every table. A third element marks an upsert.
create or replace function synapsedb.locked_tables(caller name, locks jsonb) returns table (target regclass, condition text, shards text)
language plpgsql set search_path = pg_catalog, pg_temp as $tables$
begin
    return query
    with recursive named (relation, ancestor, mode) as (
        select relation, relation, mode from pg_lock_status() where pid = pg_backend_pid() and mode in ('RowShareLock', 'RowExclusiveLock')
        union select relation, inhparent, mode from named join pg_inherits on inhrelid = ancestor)
    select n.relation::regclass, '(' || string_agg(distinct coalesce(conditions.condition, 'true'), ' or ') || ')' collate "default",
        string_agg(distinct coalesce(conditions.shards, '-1'), ' | ') collate "default"
    from named n
    join jsonb_array_elements(locks) l on n.mode = case when l ->> 2 = 'upsert' then 'RowExclusiveLock' else 'RowShareLock' end
        and (l ->> 0 is null or (l ->> 0)::name = (select relname from pg_class where oid = n.ancestor))
    cross join lateral synapsedb.claim_condition(caller, n.relation, n.ancestor, synapsedb.claimed_values(n.relation, n.ancestor, l)) conditions
    where (select relkind = 'r' and relpersistence = 'p' and oid >= 16384 and relnamespace <> 'synapsedb'::regnamespace
        from pg_class where oid = n.relation)
    group by n.relation order by n.relation;
end
$tables$;

-- Requests a lock on the rows `t` that satisfy the condition.
create or replace function synapsedb.request_row_locks(target regclass, condition text, mode integer, cause text, locks_copies boolean)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $request$
begin
    perform synapsedb.request_row_lock(target, r.vote, r.key, r.digest, r.place, r.writer, mode, cause, locks_copies)
    from synapsedb.lock_sql(target, 't') s, synapsedb.call_as(synapsedb.role_for(array[target], true), synapsedb.table_search_path(target),
        format('select %s, %s collate "default", %s, t.ctid, t.xmin from only %s t where %s', s.vote, s.key, s.digest, target, condition),
        'vote integer, key text, digest bigint, place tid, writer xid') as r (vote integer, key text, digest bigint, place tid, writer xid);
end
$request$;

-- Requests the locks that the transaction holds in one table, as far as other nodes must hold them too.
create or replace function synapsedb.request_held_locks(target regclass, condition text, shards_sql text, cause text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $request$
declare
    has_remote_children constant boolean := synapsedb.has_remote_children(target);
    owned constant bigint := coalesce(pg_sequence_last_value('synapsedb.shard_gate'::regclass), 0);
    is_distributed constant boolean := exists (select from synapsedb.distribution where relation = target);
    shards bigint;
    places tid[];
    held tid[];
begin
    if cause = 'lock' then
        perform synapsedb.await_barriers(target);
    end if;
    execute 'select ' || shards_sql into shards;
    if (case when is_distributed then shards & ~owned = 0 else synapsedb.owns_rows(64) end)
        and (not has_remote_children or owned = -1 and synapsedb.owns_rows(64)) then
        return;
    end if;
    places := array(select place from synapsedb.call_as(synapsedb.role_for(array[target], true), null,
        format('select ctid from only %s where %s and xmax <> ''0'' and synapsedb.may_hold_row_lock(xmax, %L, false)',
            target, condition, (select relminmxid from pg_class where oid = target)), 'place tid') as r (place tid));
    for mode in reverse 4 .. 1 loop
        exit when places = '{}';
        held := synapsedb.held_places(target, places, mode);
        perform synapsedb.request_row_locks(target, format('ctid = any (%L)', held), mode, cause, has_remote_children and mode = 4)
        where held <> '{}';
        places := array(select unnest(places) except select unnest(held));
    end loop;
end
$request$;

-- Called by a router before take_row_locks(). Completes its list with the explicit locks, the table locks, and the parents of written rows.
create or replace function synapsedb.find_row_locks(locks jsonb) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $invoker$
declare
    ignored text;
begin
    ignored := synapsedb.find_row_locks_as(current_user, locks) as verified;
end
$invoker$;

create or replace function synapsedb.find_row_locks_as(claimed name, locks jsonb) returns void language plpgsql security definer
set search_path = pg_catalog, pg_temp set synapsedb.permit = '{"depth": "any"}' as $find$
declare
    caller constant name := synapsedb.verified_caller(claimed);
begin
    if pg_current_xact_id_if_assigned() is null then
        return;
    elsif locks <> '[]' then
        perform synapsedb.request_held_locks(target, condition, shards,
            case when not locks @? 'strict $[*] ? (@.size() < 3)' then 'upsert_lock'
                when names @> '[null]' and not names ? (select relname from pg_class where oid = target) then 'any_lock' else 'lock' end)
        from jsonb_path_query_array(locks, 'strict $[*][0]') names, synapsedb.locked_tables(caller, locks);
    end if;
    if current_setting('synapsedb.borrowing_list', true) <> '' then
        perform synapsedb.check_early_borrowing();
    end if;
    if current_setting('synapsedb.table_lock_list', true) <> '' then
        perform synapsedb.request_table_locks();
    end if;
    if current_setting('synapsedb.parent_lock_list', true) <> '' then
        perform synapsedb.request_row_locks(leaf.oid, condition, 1, 'reference', false) from (
            select relation, string_agg(key, ' or ') as condition from (select relation, key, row_number() over () as n
                from synapsedb.remove_lock_requests('synapsedb.parent_lock_list', 2147483647) group by relation, key) numbered
            group by relation, n / 200) parents
        join pg_class leaf on leaf.relkind = 'r' and leaf.oid = any (array(select relid from pg_partition_tree(relation)) || relation);
    end if;
end
$find$;

revoke all on function synapsedb.call_without_triggers(oid, text, text), synapsedb.held_places(regclass, tid[], integer),
    synapsedb.claim_condition(name, oid, oid, jsonb), synapsedb.locked_tables(name, jsonb),
    synapsedb.request_row_locks(regclass, text, integer, text, boolean), synapsedb.claimed_values(oid, oid, jsonb),
    synapsedb.unchanged_values(oid, jsonb), synapsedb.request_held_locks(regclass, text, text, text) from public;
