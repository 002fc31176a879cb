-- Makes explicit row locks hold across shard owners while an agent of an earlier release is a member. Before the commit, each row that
-- the transaction has locked but not written is updated without a change, and thus conflicts with other nodes' locks and writes.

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

-- Called by a router before the commit, with the argument of locked_tables().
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
begin
    if locks @> '[[null]]' then
        perform synapsedb.check_table_locks();
    end if;
    if pg_current_xact_id_if_assigned() is not null then
        perform synapsedb.write_locked_rows(target, condition) from synapsedb.locked_tables(caller, locks);
    end if;
end
$claim$;

revoke all on function synapsedb.write_locked_rows(regclass, text) from public;
