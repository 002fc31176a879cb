-- Foreign keys whose referencing rows are on nodes that lack the referenced ones, as for a fully stored child of a partially stored
-- table. The writer of a child borrows its parent, and updates it without a change before the commit. The parent's owner thus votes:
-- it rejects the child of a deleted parent, and has the child when it checks a later deletion.

-- Conditions for the parents `t` that open transactions must update.
create unlogged table if not exists synapsedb.referenced_row (
    xid xid8 not null default pg_catalog.pg_current_xact_id(),
    relation regclass not null,
    condition text collate "C" not null,
    primary key (xid, relation, condition)
);

-- Whether some node stores referencing rows without their parents. The placement does not list a node that has just joined.
create or replace function synapsedb.lacks_parents(reference pg_catalog.pg_constraint) returns boolean language plpgsql stable
set search_path = pg_catalog, pg_temp as $lacks$
begin
    return exists (select from synapsedb.placement parent cross join jsonb_each(parent.nodes) n
        left join synapsedb.placement child on child.relation = reference.conrelid
        where parent.relation = reference.confrelid
            and coalesce(synapsedb.shard_set(child.nodes -> n.key -> 'stored'), -1) & ~synapsedb.shard_set(n.value -> 'stored') <> 0)
        or (synapsedb.local_shards(reference.conrelid)).stored & ~(synapsedb.local_shards(reference.confrelid)).stored <> 0;
end
$lacks$;

-- Every node validates a foreign key against its own rows, and must not miss a parent.
create or replace function synapsedb.check_key_validation(reference pg_catalog.pg_constraint) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $check$
declare
    child constant regclass := reference.conrelid;
begin
    if exists (select from synapsedb.placement where relation = child and nodes <> '{}') then
        perform synapsedb.refuse_during_move(t, 'validate a foreign key') from unnest(array[child, reference.confrelid]) t;
        if not synapsedb.lacks_parents(reference) then
            return;
        end if;
    end if;
    -- VALIDATE CONSTRAINT admits writers, whose rows would reach the other nodes before the statement.
    execute format('lock table only %s in share mode', child);
    -- The snapshot of a higher isolation level can miss rows.
    if current_setting('transaction_isolation') <> 'read committed' and pg_relation_size(child) > 0
        or synapsedb.has_local_row(child, (select format('num_nulls(%s) = 0', string_agg(format('t.%I', attname), ', '))
            from pg_attribute where attrelid = child and attnum = any (reference.conkey)))
    then
        raise exception 'cannot validate the existing rows of table % against partially stored table %', child, reference.confrelid::regclass
            using errcode = 'feature_not_supported', detail = 'Nothing was changed.',
            hint = 'Add the foreign key with NOT VALID. It is then enforced for all later writes. '
                'To change the type of its columns, drop the foreign key first.';
    end if;
end
$check$;

-- Whether a call stack is that of PostgreSQL's query that validates a foreign key from or to the table. Rejects the query if it would
-- report parents as missing that other nodes store.
create or replace function synapsedb.is_key_validation(target oid, stack text) returns boolean language plpgsql security definer
set search_path = pg_catalog, pg_temp set quote_all_identifiers = on as $is$
declare
    reference pg_constraint;
begin
    for reference in
        select * from pg_constraint
        where contype = 'f' and target in (conrelid, confrelid) and (not convalidated or synapsedb.is_own_xid(xmin))
            and strpos(stack, format('SELECT %s FROM ONLY %s fk LEFT OUTER JOIN ', (
                select string_agg('fk.' || quote_ident(attname), ', ' order by place)
                from unnest(conkey) with ordinality u (attnum, place) join pg_attribute a using (attnum) where attrelid = conrelid),
                conrelid::regclass)) > 0
            -- Any role can call this function, but only the owner's DDL takes these locks.
            and exists (select from pg_lock_status() where (pid, relation) = (pg_backend_pid(), conrelid)
                and mode in ('ShareUpdateExclusiveLock', 'ShareRowExclusiveLock', 'AccessExclusiveLock'))
    loop
        set local quote_all_identifiers = off;
        perform synapsedb.refuse_placement(relation, synapsedb.placement_obstacle(relation)), synapsedb.check_key_validation(reference)
        from synapsedb.placement where relation = reference.confrelid and nodes <> '{}';
    end loop;
    return found;
end
$is$;

-- Locks the local rows `t` that satisfy the condition, and returns their shards.
create or replace function synapsedb.lock_parents(target regclass, condition text) returns setof integer language plpgsql
set search_path = pg_catalog, pg_temp as $lock$
begin
    return query select distinct shard from synapsedb.call_as(synapsedb.role_for(array[target], true), synapsedb.table_search_path(target),
        format('select %s from only %s t where %s for key share', (synapsedb.row_sql(target, 't')).shard, target, condition),
        'shard integer') as r (shard integer);
end
$lock$;

-- Like borrow_related(), for the parent of a row of table `child`.
create or replace function synapsedb.borrow_parent(target oid, shards bigint, condition text, timing text, child oid) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $borrow$
declare
    shard constant integer := (select min(s) from synapsedb.lock_parents(target, condition) s);
begin
    if shard is null then
        perform synapsedb.borrow_related(target, shards, condition, timing);
    -- The local lock is sufficient if no deletion can commit without this node.
    elsif (synapsedb.local_shards(target)).stored >> shard & 1 = 1 and (synapsedb.owns_shard(shard)
        or pg_sequence_last_value('synapsedb.primary_gate'::regclass) = 1 and child not in (select relation from synapsedb.distribution))
    then
        return;
    end if;
    if timing = 'AFTER' then
        insert into synapsedb.referenced_row (relation, condition) values (target, borrow_parent.condition) on conflict do nothing;
        perform synapsedb.require_votes(null, synapsedb.vote(65)), synapsedb.request_parent_lock(target, condition);
    end if;
end
$borrow$;

-- Updates the parents. A deferred foreign key can have found a parent that did not exist when its child was written.
create or replace function synapsedb.claim_parents() returns void language plpgsql
set search_path = pg_catalog, pg_temp as $claim$
declare
    batch record;
begin
    for batch in
        with taken as (delete from synapsedb.referenced_row where xid = pg_current_xact_id() returning relation, condition)
        select relation, string_agg(condition, ' or ') collate "default" as condition
        from (select *, row_number() over (order by relation, condition) as n from taken) numbered group by relation, n / 200 order by min(n)
    loop
        perform synapsedb.require_votes(null, synapsedb.vote(shard)) from synapsedb.lock_parents(batch.relation, batch.condition) shard;
        perform synapsedb.call_without_triggers(synapsedb.role_for(array[batch.relation], true), synapsedb.table_search_path(batch.relation),
            format('update only %s t set %I = t.%2$I where %3$s', batch.relation, (select attname from pg_attribute
                where attrelid = batch.relation and attnum > 0 and not attisdropped and attgenerated = '' and attidentity <> 'a'
                order by attlen < 0 limit 1), batch.condition));
    end loop;
end
$claim$;

revoke all on function synapsedb.borrow_parent(oid, bigint, text, text, oid), synapsedb.claim_parents() from public;
