-- The functions with which users distribute tables.

call synapsedb.ensure_view('synapsedb.distributed_tables', $query$
    select d.relation, a.attname as key from synapsedb.distribution d
    join pg_catalog.pg_attribute a on (a.attrelid, a.attnum) = (d.relation, d.key)
    join pg_catalog.pg_class c on c.oid = d.relation and not c.relispartition $query$);
grant select on synapsedb.distributed_tables to public;

-- The users' routines. Code in a language other than SQL and PL/pgSQL can only be searched for SQL text.
call synapsedb.ensure_view('synapsedb.user_routine', $query$
    select p.oid::regprocedure as routine, p.proname, p.prokind, l.lanname,
        synapsedb.routine_source(p.oid, p.prosrc) as code
    from pg_catalog.pg_proc p join pg_catalog.pg_language l on l.oid = p.prolang
    join pg_catalog.pg_namespace n on n.oid = p.pronamespace
    where p.oid >= 16384 and n.nspname not in ('synapsedb', 'pg_synapsedb') and (l.lanname not in ('c', 'internal') or p.prorettype = 2279)
    $query$);

-- What needs two-phase commit in these tables, and the routines that sharding affects. See cross_shard_constraints() for `proposed`.
create or replace function synapsedb.sharding_notes(tables oid[], proposed jsonb) returns setof text language sql stable
set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $notes$
    select format(case c.kind
        when 'unique' then 'inserting into %s needs two-phase commit, because "%s" does not include the key'
        when 'serial' then 'inserting into %s needs two-phase commit if the value for "%s" does not come from its sequence'
        else 'deleting from %s needs two-phase commit, because foreign key "%s" crosses shards' end, t.oid::regclass, c.name)
    from pg_class t, synapsedb.cross_shard_constraints(t.oid, proposed) c
    where t.oid = any (synapsedb.with_neighbors(tables)) and not t.relispartition
    union
    select concat('routine ', routine, (select ' (trigger ' || string_agg(format('%I on %s', tgname, tgrelid::regclass), ', ') || ')'
        from pg_trigger where tgfoid = routine and tgparentid = 0), ' ', note)
    from synapsedb.user_routine, lateral (values
        (code ~* '\mfor\s+(no\s+)?(key\s+)?(update|share)\M', 'locks rows, so its commits scan the locked tables'),
        (code ~* '\mlock\s+table\M', 'locks a table, which is refused for distributed tables'),
        (code ~* '_advisory_', 'takes advisory locks, so it runs only on the primary'),
        (code ~* '\m(pg_)?notify\M', 'sends notifications, which two-phase commit refuses'),
        (prokind = 'p' and code ~* '\m(commit|rollback)\M', 'ends transactions, so it cannot use two-phase commit'),
        (lanname in ('c', 'internal'), 'cannot be analyzed: locks that compiled code takes hold only on one node'),
        (lanname not in ('sql', 'plpgsql', 'c', 'internal') or code ~* '\mexecute\M',
            'cannot be analyzed completely: if it computes SQL, it runs only on the primary and its commits scan the locked tables')
    ) notes (applies, note)
    where applies
    order by 1
$notes$;

-- Warns of the sequences from which a distributed table draws, or only of those that this transaction has attached to it.
create or replace function synapsedb.warn_of_unordered_values(target regclass, only_new boolean) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $warn$
declare
    warned text := coalesce(current_setting('synapsedb.unordered_values', true), '');
    drawn record;
    entry text;
begin
    for drawn in
        select distinct attname, c.oid::regclass as sequence from (
            select refobjsubid, objid, xmin from pg_depend where (refclassid, refobjid, classid) = (1259, target, 1259)
            union all
            select adnum, refobjid, d.xmin from pg_attrdef f
            join pg_depend d on (classid, objid, refclassid) = (f.tableoid, f.oid, 1259) where adrelid = target) u (number, used, writer)
        join pg_class c on c.oid = used and c.relkind = 'S' join pg_attribute on (attrelid, attnum) = (target, number)
        where not only_new or synapsedb.is_own_xid(writer) order by 1
    loop
        entry := format('<%s %s>', coalesce(pg_partition_root(target), target)::oid, drawn.sequence::oid);
        continue when strpos(warned, entry) > 0;
        warned := set_config('synapsedb.unordered_values', warned || entry, true);
        raise warning 'the values of column "%" of distributed table % will not increase in commit order', drawn.attname, target
            using detail = format('Each node draws from its own range of sequence %s, even for one client and one shard key.', drawn.sequence),
                hint = 'To find the latest rows, order by a timestamp or by a counter per shard key.';
    end loop;
end
$warn$;

-- Sets or removes the key on this node. Open writers of the connected tables have decided on their votes by the old rules.
create or replace function synapsedb.set_distribution(relation regclass, key name) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $set$
#variable_conflict use_variable
declare
    tables constant oid[] := synapsedb.with_neighbors(array[relation]);
begin
    perform synapsedb.run_with_lock_retries(null, null,
        format('lock table %s in share row exclusive mode', array_to_string(tables::regclass[], ', ')));
    delete from synapsedb.distribution d where d.relation = relation or d.relation in (select relid from pg_partition_tree(relation));
    insert into synapsedb.distribution select relation, attnum from pg_attribute where (attrelid, attname) = (relation, key);
    perform synapsedb.refresh_shard_triggers(tables);
end
$set$;

-- Sets or removes the key on all nodes.
create or replace function synapsedb.change_distribution(relation regclass, key name) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $change$
#variable_conflict use_variable
declare
    obstacle text;
begin
    obstacle := case
        when synapsedb.acquire_ddl_lock(false) is null then 'the agent cannot reach a majority, or the cluster is being updated'
        when current_setting('transaction_isolation') <> 'read committed' then 'the isolation level must be READ COMMITTED'
        when pg_partition_root(relation) <> relation then format('it is a partition of %s', pg_partition_root(relation))
        when exists (select from synapsedb.placement p join synapsedb.distributed_tables d on d.relation = p.relation
                where p.relation = relation and d.key is distinct from key)
            then 'it must first be stored on all nodes, with replicas => null'
        when key is not null and exists (select from pg_replication_slots where database = current_database() and plugin = 'pglogical_output')
            then 'the database has a pglogical link, which cannot carry two-phase commits'
        when key is not null
            then synapsedb.key_obstacle(relation, (select attnum from pg_attribute where (attrelid, attname) = (relation, key))) end;
    if obstacle is not null then
        raise exception 'cannot change the distribution of %: %', relation, obstacle
            using errcode = 'feature_not_supported', detail = 'Nothing was changed.';
    elsif key is distinct from (select d.key from synapsedb.distributed_tables d where d.relation = relation) then
        perform synapsedb.drain(synapsedb.with_neighbors(array[relation]), null, false);
        perform synapsedb.warn_of_unordered_values(relation, false)
        where not exists (select from synapsedb.distribution d where d.relation = relation);
        perform synapsedb.set_distribution(relation, key);
        perform synapsedb.tell_statement('ALTER TABLE', format('select synapsedb.set_distribution(%L, %L)', relation, key), current_user);
    end if;
end
$change$;

-- Sets the key on all nodes, and reports the consequences.
create or replace function synapsedb.distribute_by(relation regclass, key text) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $distribute$
declare
    note text;
begin
    -- The name is taken as it is, or as it would be read in a statement.
    perform synapsedb.change_distribution(relation, coalesce((select attname from pg_attribute
        where attrelid = relation and (attname in (key, lower(trim(key))) or '"' || attname || '"' = trim(key))
        order by attname = key desc limit 1), ''));
    for note in select synapsedb.sharding_notes(array[relation], null) loop
        raise notice '%', note;
    end loop;
end
$distribute$;

create or replace function synapsedb.distribute(relation regclass, key text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $invoker$
declare
    ignored text;
begin
    ignored := synapsedb.distribute_as(current_user, relation, key) as verified;
end
$invoker$;

create or replace function synapsedb.distribute_as(claimed name, relation regclass, key text) returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp as $distribute$
declare
    caller constant name := synapsedb.verified_caller(claimed);
begin
    perform synapsedb.require_table_owner(caller, relation);
    perform synapsedb.distribute_by(relation, key);
end
$distribute$;

create or replace function synapsedb.undistribute(relation regclass) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $invoker$
declare
    ignored text;
begin
    ignored := synapsedb.undistribute_as(current_user, relation) as verified;
end
$invoker$;

create or replace function synapsedb.undistribute_as(claimed name, relation regclass) returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp as $undistribute$
declare
    caller constant name := synapsedb.verified_caller(claimed);
begin
    perform synapsedb.require_table_owner(caller, relation);
    perform synapsedb.change_distribution(relation, null);
end
$undistribute$;

-- The number of rows in each shard, from a sample of about 200 pages per table.
create or replace function synapsedb.estimate_shard_rows() returns table (shard integer, rows bigint) language plpgsql
set search_path = pg_catalog, pg_temp set lock_timeout = '100ms' as $estimate$
declare
    t record;
begin
    for t in
        select d.relation, a.attname, least(100, 100.0 * 200 * 8192 / greatest(pg_relation_size(d.relation), 1)) as percent
        from synapsedb.distribution d join pg_attribute a on (a.attrelid, a.attnum) = (d.relation, d.key)
        join pg_class c on c.oid = d.relation and c.relkind = 'r'
    loop
        return query select * from synapsedb.as_owner(array[t.relation::text],
            format('select synapsedb.shard_of(%I), (count(*) * 100 / %s)::bigint from only %s tablesample system (%2$s) group by 1',
                t.attname, t.percent, t.relation), 'shard integer, rows bigint', true, false, null) as r (shard integer, rows bigint);
    end loop;
end
$estimate$;

revoke all on function synapsedb.set_distribution(regclass, name), synapsedb.change_distribution(regclass, name),
    synapsedb.distribute_by(regclass, text), synapsedb.estimate_shard_rows(),
    synapsedb.warn_of_unordered_values(regclass, boolean) from public;
