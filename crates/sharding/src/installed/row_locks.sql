-- Makes explicit row locks hold across shard owners. Before the commit, each row that the transaction has locked but not written is
-- updated without a change. It then conflicts with other nodes' locks and writes like any written row.

-- Whether the current transaction, or one that began to write later, locks a row version. A subtransaction has a later ID, and SQL
-- cannot tell whose it is. Nor can it tell whether `locker` is a transaction or a multixact, so both are tried. With `is_certain`,
-- only the top-level transaction counts.
create or replace function synapsedb.may_hold_row_lock(locker xid, oldest_multixact xid, is_certain boolean) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp cost 10000 as $hold$
declare
    own constant bigint := pg_current_xact_id()::text::bigint;
    members xid[] := array[locker];
    member xid;
    distance bigint;
begin
    if mxid_age(locker) between 1 and mxid_age(oldest_multixact) then
        members := members || array(select xid from pg_get_multixact_members(locker));
    end if;
    foreach member in array members loop
        distance := (member::text::bigint - own) & 4294967295;
        if distance = 0 then
            return true;
        elsif distance < 2147483648 and not is_certain then
            begin
                if pg_xact_status((own + distance)::text::xid8) = 'in progress' then
                    return true;
                end if;
            exception when invalid_parameter_value then
            end;
        end if;
    end loop;
    return false;
end
$hold$;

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
    return case when type = 'integer' and value ~ '^-?[0-9]{1,19}$' then value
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

-- Updates the rows of one table that satisfy the condition and that the transaction has locked.
create or replace function synapsedb.write_locked_rows(relation regclass, condition text) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $write$
#variable_conflict use_variable
declare
    role constant oid := synapsedb.role_for(array[relation], true);
    key constant name := (select attname from synapsedb.distribution d
        join pg_attribute on (attrelid, attnum) = (d.relation, d.key) where d.relation = relation);
    oldest constant xid := (select relminmxid from pg_class where oid = relation);
    locked record;
    assigned name;
    written bigint;
begin
    select * into locked from synapsedb.call_as(role, null, format(
        'select array_agg(ctid), array_agg(distinct %s), count(*) filter (where synapsedb.may_hold_row_lock(xmax, %L, true)) '
        'from only %s where %s and xmax <> ''0'' and xmin <> pg_current_xact_id()::xid and synapsedb.may_hold_row_lock(xmax, %2$L, false)',
        coalesce('synapsedb.shard_of(' || quote_ident(key) || ')', '0'), oldest, relation, condition),
        'places tid[], shards integer[], certain bigint') as r (places tid[], shards integer[], certain bigint);
    if locked.places is null then
        return;
    end if;
    select attname into assigned from pg_attribute
    where attrelid = relation and attnum > 0 and not attisdropped and attgenerated = '' and attidentity <> 'a' order by attlen < 0 limit 1;
    if not found then
        raise exception 'cannot lock rows of table % in a database with distributed tables: it has no updatable column', relation
            using errcode = 'feature_not_supported';
    end if;
    written := synapsedb.call_without_triggers(role, synapsedb.table_search_path(relation), format(
        'update only %s set %I = %2$I where ctid operator(pg_catalog.=) any (array(select ctid from only %1$s '
        'where ctid operator(pg_catalog.=) any (%3$L) for no key update skip locked))', relation, assigned, locked.places));
    if written < locked.certain then
        raise exception 'could not serialize access due to a concurrent shared lock on a row of table %', relation
            using errcode = 'serialization_failure', hint = 'The transaction was rolled back, and might succeed if retried.';
    elsif written > 0 and key is null then
        perform synapsedb.require_primary(relation);
    elsif written > 0 then
        perform synapsedb.require_votes(relation, synapsedb.vote(shard)) from unnest(locked.shards) shard
        where not synapsedb.owns_shard(shard);
    end if;
end
$write$;

-- Rejects the commit of a transaction whose computed SQL has locked a distributed table against writes, because the other owners
-- have continued to write. TRUNCATE is exempt, because all owners vote on it. The locks of DDL cannot be distinguished from explicit
-- ones, so a transaction with DDL drains the tables instead, which fails if another owner has written to them.
create or replace function synapsedb.check_table_locks() returns void language plpgsql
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

-- Called by a router before the commit. `locks` is an array of [table name, {column: [values]}]: the locked rows are among those
-- with these values. A null name stands for every table.
create or replace function synapsedb.claim_row_locks(locks jsonb) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $invoker$
declare
    ignored text;
begin
    ignored := synapsedb.claim_row_locks_as(current_user, locks) as verified;
end
$invoker$;

create or replace function synapsedb.claim_row_locks_as(claimed name, locks jsonb) returns void language plpgsql security definer
set search_path = pg_catalog, pg_temp as $claim$
declare
    caller constant name := synapsedb.verified_caller(claimed);
    locked record;
begin
    if locks @> '[[null]]' then
        perform synapsedb.check_table_locks();
    end if;
    if pg_current_xact_id_if_assigned() is null then
        return;
    end if;
    for locked in
        with recursive named (relation, ancestor) as (
            select relation, relation from pg_lock_status() where pid = pg_backend_pid() and mode = 'RowShareLock'
            union select relation, inhparent from named join pg_inherits on inhrelid = ancestor)
        select n.relation, string_agg(distinct coalesce(conditions.text, 'true'), ' or ') as condition
        from named n
        join jsonb_array_elements(locks) l on l ->> 0 is null or (l ->> 0)::name = (select relname from pg_class where oid = n.ancestor)
        cross join lateral (
            select string_agg(format('%I%s in (%s)', a.attname, synapsedb.operand_cast(a.atttypid, 'anyelement'::regtype),
                list.text), ' and ') as text
            from jsonb_each(l -> 1) e join pg_attribute a on (a.attrelid, a.attname) = (n.relation, e.key::name),
                synapsedb.key_type(a.atttypid) type,
                lateral (select string_agg(decoded, ', ') as text
                    from jsonb_array_elements_text(e.value) v, synapsedb.decode_key(v, type) decoded
                    having count(decoded) = count(*) and count(*) > 0) list
            -- The effect must not reveal values that the role cannot read.
            where type is not null and has_column_privilege(caller,
                n.ancestor, (select attnum from pg_attribute where (attrelid, attname) = (n.ancestor, a.attname)), 'select')) conditions
        where (select relkind = 'r' and relpersistence = 'p' and oid >= 16384 and relnamespace <> 'synapsedb'::regnamespace
            from pg_class where oid = n.relation)
        group by n.relation order by n.relation
    loop
        perform synapsedb.write_locked_rows(locked.relation, '(' || locked.condition || ')');
    end loop;
end
$claim$;

revoke all on function synapsedb.call_without_triggers(oid, text, text), synapsedb.write_locked_rows(regclass, text) from public;
