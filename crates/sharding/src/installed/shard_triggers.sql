-- Derives the triggers that call shard_votes.sql from the schema. A database without distributed tables has none.

-- The distributed tables and their partitions. Each node maintains its own copy.
create table if not exists synapsedb.distribution (relation regclass primary key, key smallint not null);

-- `integer`, `text` or `uuid` if the type, or its base type, can be that of a key.
create or replace function synapsedb.key_type(type oid) returns text language plpgsql stable strict
set search_path = pg_catalog, pg_temp as $type$
begin
    if type >= 16384 then
        return synapsedb.key_type((select typbasetype from pg_type where oid = type));
    end if;
    return case when type in (20, 21, 23) then 'integer' when type in (25, 1043) then 'text' when type = 2950 then 'uuid' end;
end
$type$;

-- Why a table cannot be distributed by a column; null if it can.
create or replace function synapsedb.key_obstacle(relation oid, key smallint) returns text language sql stable
set search_path = pg_catalog, pg_temp as $obstacle$
    select case
        when c.relkind not in ('r', 'p') then 'it is not an ordinary or partitioned table'
        when c.relpersistence <> 'p' then 'the rows of temporary and unlogged tables are not replicated'
        when c.oid < 16384 or c.relnamespace = 'synapsedb'::regnamespace then 'it is a system table'
        when c.relkind = 'r' and not c.relispartition and exists (select from pg_inherits where c.oid in (inhrelid, inhparent))
            then 'it uses inheritance'
        when a.attnum is null then 'the key column does not exist'
        when a.attgenerated <> '' then 'the key is a generated column'
        when synapsedb.key_type(a.atttypid) is null
            then format('the key has type %s, not smallint, integer, bigint, text, varchar or uuid', a.atttypid::regtype)
        when exists (select from pg_collation where oid = a.attcollation and not collisdeterministic)
            then 'the key has a nondeterministic collation'
        end
    from pg_class c left join pg_attribute a on (a.attrelid, a.attnum) = (c.oid, key) and key > 0 and not a.attisdropped
    where c.oid = relation
$obstacle$;

-- The constraints of a table that reach beyond one shard. `proposed` maps table OIDs to the column numbers of further keys.
-- `kind` is `unique`, `serial`, or for a foreign key to the table, `distributed child` or `undistributed child`.
create or replace function synapsedb.cross_shard_constraints(relation oid, proposed jsonb)
returns table (kind text, name name, columns smallint[], sequence oid) language plpgsql stable
set search_path = pg_catalog, pg_temp as $constraints$
#variable_conflict use_variable
declare
    key constant smallint := coalesce((proposed ->> relation::text)::smallint,
        (select d.key from synapsedb.distribution d where d.relation = relation));
begin
    return query
    select case when s.seqrelid is null then 'unique' else 'serial' end, c.relname,
        case when i.indexprs is null and i.indpred is null then array(select unnest((i.indkey::smallint[])[0:i.indnkeyatts - 1]))
            else array(select a.attnum from pg_attribute a where a.attrelid = relation and a.attnum > 0 and (a.attnum = any (i.indkey)
                or synapsedb.tree_uses_column(concat(i.indexprs, i.indpred), 0)
                or synapsedb.tree_uses_column(concat(i.indexprs, i.indpred), a.attnum))) end,
        s.seqrelid
    from pg_index i join pg_class c on c.oid = i.indexrelid
    left join pg_constraint x on x.conindid = i.indexrelid and x.conrelid = relation and x.conexclop is not null
    left join lateral (
        select s.seqrelid from pg_attribute a
        join pg_sequence s on s.seqrelid in (
            select d.objid from pg_depend d where d.deptype = 'i'
                and (d.classid, d.refclassid, d.refobjid, d.refobjsubid) = (1259, 1259, relation, a.attnum)
            union all
            select d.refobjid from pg_attrdef f join pg_depend d on (d.classid, d.objid) = ('pg_attrdef'::regclass, f.oid)
            where (f.adrelid, f.adnum) = (relation, a.attnum))
        where (a.attrelid, a.attnum) = (relation, i.indkey[0]) and synapsedb.key_type(a.atttypid) = 'integer'
            and i.indnkeyatts = 1 and i.indpred is null and not i.indisexclusion and not i.indnullsnotdistinct
            and synapsedb.block_length(s, (select sequence_stride from synapsedb.node)) is not null
        limit 1) s on true
    where i.indrelid = relation and key is not null and (i.indisunique or i.indisexclusion) and not exists (
        select from generate_series(0, i.indnkeyatts - 1) n
        where i.indkey[n] = key and not exists (select from pg_collation where oid = i.indcollation[n] and not collisdeterministic)
            and case when x.oid is null then i.indclass[n] < 16384
                else exists (select from pg_operator o where o.oid = x.conexclop[n + 1] and o.oprname = '=' and o.oid < 16384) end);
    return query
    select case when child.key is null then 'undistributed child' else 'distributed child' end, k.conname, k.confkey, null::oid
    from pg_constraint k, lateral (select coalesce((proposed ->> k.conrelid::text)::smallint,
        (select d.key from synapsedb.distribution d where d.relation = k.conrelid)) as key) child
    where k.oid in (select tgconstraint from pg_trigger where tgrelid = relation) and k.contype = 'f' and k.confrelid = relation
        and coalesce(key, child.key) is not null and (k.conkey[array_position(k.confkey, key)] = child.key) is not true;
end
$constraints$;

-- The statements of a table's row trigger that require votes; null if it needs none. They use no operator that a user can define.
create or replace function synapsedb.shard_trigger_code(relation oid) returns text language plpgsql stable
set search_path = pg_catalog, pg_temp set quote_all_identifiers = on as $code$
#variable_conflict use_variable
declare
    every_writer constant text := 'synapsedb.require_all_owners(tg_relid), synapsedb.require_primary(tg_relid)';
begin
    return (select string_agg(code, E'\n') from (
        select format('if tg_op <> %L then shard := synapsedb.shard_of(%s.%I); if not synapsedb.owns_shard(shard) then '
            'perform synapsedb.require_votes(tg_relid, synapsedb.vote(shard)); end if; end if; -- type %s',
            v.without, v.version, a.attname, a.atttypid)
        from synapsedb.distribution d join pg_attribute a on (a.attrelid, a.attnum) = (d.relation, d.key),
            (values ('INSERT', 'old'), ('DELETE', 'new')) v (without, version)
        where d.relation = relation
        union all
        select format('if tg_op = %L or tg_op = ''UPDATE'' and record_image_ne(row(%s), row(%s)) then %s; end if; -- types %s',
            case when c.kind in ('unique', 'serial') then 'INSERT' else 'DELETE' end, a.before, a.after,
            case c.kind
                when 'unique' then 'perform synapsedb.require_votes(tg_relid, synapsedb.vote(65))'
                when 'serial' then format('if not synapsedb.is_drawn(%s, %s) then perform %s; end if', c.sequence, a.after, every_writer)
                when 'distributed child' then 'perform synapsedb.require_all_owners(null)'
                else 'perform synapsedb.require_primary(null)' end, a.types)
        from synapsedb.cross_shard_constraints(relation, null) c, lateral (
            select string_agg(format('old.%I', attname), ', ') as before, string_agg(format('new.%I', attname), ', ') as after,
                array_agg(atttypid) as types
            from pg_attribute where attrelid = relation and attnum = any (c.columns) and not attisdropped) a
        -- See require_drawn().
        where c.kind <> 'serial' or not exists (select from synapsedb.placement p where p.relation = relation)) parts (code));
end
$code$;

create or replace function synapsedb.note_undistributed_write() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $note$
begin
    if pg_sequence_last_value('synapsedb.primary_gate'::regclass) is distinct from 1 then
        perform synapsedb.require_primary(tg_relid), synapsedb.announce_table_lock(tg_relid);
    end if;
    if tg_op = 'TRUNCATE' then
        perform set_config('synapsedb.has_truncated', 'on', true);
    end if;
    return null;
end
$note$;

create or replace function synapsedb.note_distributed_truncate() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $note$
begin
    perform synapsedb.require_all_owners(tg_relid), set_config('synapsedb.has_truncated', 'on', true);
    return null;
end
$note$;

-- Under session_replication_role = replica, a client can write other owners' rows without the votes that would revoke
-- their read leases. The agent and the callers of call_without_triggers() respect ownership.
create or replace function synapsedb.note_unchecked_write() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $note$
begin
    if not (session_user = current_user and starts_with(current_setting('application_name'), 'synapsedb '))
        and current_setting('synapsedb.is_internal_write', true) is distinct from 'on'
    then
        if current_setting('synapsedb.endpoint', true) = 'on' then
            perform from synapsedb.placement where relation = tg_relid;
            if found then
                raise exception 'cannot write partially stored table % while session_replication_role is replica', tg_relid::regclass
                    using errcode = 'feature_not_supported',
                        detail = 'That role disables the triggers that place its rows. No rows were changed.',
                        hint = 'Reset session_replication_role. Use deferrable foreign keys or DISABLE TRIGGER USER instead.';
            end if;
        end if;
        perform synapsedb.end_read_leases();
    end if;
    return null;
end
$note$;

-- Creates or removes the replica trigger that calls note_unchecked_write(). Apply workers recognize by its name that it
-- is not user code. It takes no lock that would make an upgrade wait for VACUUM.
create or replace function synapsedb.put_lease_trigger(relation oid, is_wanted boolean) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $put$
declare
    function constant regproc := 'synapsedb.note_unchecked_write';
    existing record;
begin
    select oid, tgenabled into existing from pg_trigger where tgrelid = relation and tgfoid = function;
    if existing.tgenabled::text is distinct from (case when is_wanted then 'R' end) then
        perform synapsedb.lock_settings_triggers(relation), synapsedb.delete_trigger(existing.oid);
        perform synapsedb.insert_trigger(relation, 'synapsedb_internal', function, 62, 'R', '{}', '') where is_wanted;
        perform synapsedb.override_relation(relation, has_triggers => true);
    end if;
end
$put$;

-- The trigger function with these statements. Equal tables share one.
create or replace function synapsedb.shard_trigger_function(code text) returns regproc language plpgsql strict
set search_path = pg_catalog, pg_temp as $function$
declare
    name constant text := 'pg_synapsedb.shard_' || md5(code);
begin
    if to_regproc(name) is null then
        perform synapsedb.run_locally(format('create function %s() returns trigger language plpgsql security definer '
            'set search_path = pg_catalog, pg_temp as %L', name, concat('declare shard integer; begin ', code, chr(10), 'return null; end')));
    end if;
    return name;
end
$function$;

-- Creates, replaces or removes the row trigger of a table.
create or replace function synapsedb.put_row_trigger(relation oid, is_wanted boolean) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $put$
declare
    -- AFTER UPDATE OR DELETE FOR EACH ROW, and the bit for INSERT.
    after_change constant integer := 25;
    on_insert constant integer := 4;
    move_check constant text := (select E'\nif tg_op = ''DELETE'' and not synapsedb.owns_rows(shard) then '
        'perform synapsedb.check_partition_move(tg_relid); end if;' from pg_class where oid = relation and relispartition);
    code text;
begin
    if not is_wanted then
        perform synapsedb.put_internal_trigger(relation, 'synapsedb_shard_row', null, after_change);
        return;
    end if;
    code := concat_ws(E'\n', synapsedb.shard_trigger_code(relation), synapsedb.parent_lock_code(relation));
    perform synapsedb.put_internal_trigger(relation, 'synapsedb_shard_row',
        synapsedb.shard_trigger_function(code || E'\n' || synapsedb.write_lock_code(relation, 'write') || coalesce(move_check, '')),
        after_change + on_insert * (code <> '')::integer);
end
$put$;

-- Creates, replaces or removes the trigger that requests the locks on rows which a user's BEFORE trigger can skip.
create or replace function synapsedb.put_lock_trigger(relation oid, is_wanted boolean) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $put$
declare
    -- BEFORE UPDATE OR DELETE FOR EACH ROW.
    before_change constant integer := 27;
    function regproc;
begin
    if is_wanted and exists (select from pg_trigger where tgrelid = relation and not tgisinternal and tgtype & 3 = 3 and tgtype & 24 <> 0) then
        function := synapsedb.shard_trigger_function(synapsedb.write_lock_code(relation, 'trigger_lock')
            || E'\nif tg_op = ''DELETE'' then return old; else return new; end if;');
    end if;
    perform synapsedb.put_internal_trigger(relation, '!synapsedb_row_lock', function, before_change);
end
$put$;

-- Creates, replaces or removes the triggers that count the updates of a partitioned table which assign a partition key.
create or replace function synapsedb.put_update_counter(relation oid, is_wanted boolean) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $put$
declare
    function constant regproc := 'synapsedb.count_partitioned_updates';
    -- An empty list stands for all columns, which an expression can use.
    columns constant text := (
        with recursive tree (member) as (select relation
            union select inhrelid from tree join pg_inherits on inhparent = member join pg_partitioned_table on partrelid = inhrelid)
        select case when every(own.attnum is not null) then string_agg(distinct own.attnum::text, ' ') else '' end
        from tree join pg_partitioned_table on partrelid = member cross join unnest(partattrs::smallint[]) key
        left join pg_attribute a on (a.attrelid, a.attnum) = (partrelid, key)
        left join pg_attribute own on (own.attrelid, own.attname) = (relation, a.attname));
begin
    if (select min(tgattr::text) from pg_trigger where (tgrelid, tgfoid) = (relation, function) having every(tgenabled = 'O'))
        is not distinct from (case when is_wanted then columns end)
    then
        return;
    end if;
    execute format('lock table only %s in share update exclusive mode', relation::regclass);
    perform synapsedb.delete_trigger(oid) from pg_trigger where (tgrelid, tgfoid) = (relation, function);
    -- The types are BEFORE UPDATE and AFTER UPDATE.
    perform synapsedb.insert_trigger(relation, name, function, type, 'O', '{}', columns::int2vector)
    from (values ('synapsedb_update_start'::name, 18), ('synapsedb_update_end', 16)) t (name, type) where is_wanted;
    perform synapsedb.override_relation(relation, has_triggers => true);
end
$put$;

-- Creates, replaces or removes the statement triggers of a table.
create or replace function synapsedb.put_statement_triggers(relation oid, is_distributed boolean, is_checked boolean) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $put$
begin
    -- The types are BEFORE TRUNCATE, and BEFORE each of the four commands.
    perform synapsedb.put_internal_trigger(relation, 'synapsedb_shard_statement',
        case when is_distributed then 'synapsedb.note_distributed_truncate'::regproc
            when is_checked then 'synapsedb.note_undistributed_write'::regproc end,
        case when is_distributed then 34 else 62 end);
    perform synapsedb.put_update_counter(relation, is_checked) from pg_partitioned_table where partrelid = relation;
    perform synapsedb.put_lease_trigger(relation, is_distributed);
end
$put$;

-- The tables and those that foreign keys connect with them, all with their partitions and children.
create or replace function synapsedb.with_neighbors(tables oid[]) returns oid[] language sql stable
set search_path = pg_catalog, pg_temp as $neighbors$
    with recursive family (oid) as (select unnest(tables) union select inhrelid from family join pg_inherits on inhparent = family.oid),
        neighbor (oid) as (select tgconstrrelid from family f join pg_trigger on tgrelid = f.oid and tgconstrrelid <> 0
            union select inhrelid from neighbor join pg_inherits on inhparent = neighbor.oid)
    select array(table family union table neighbor)
$neighbors$;

-- Updates the triggers of these tables, or of all. Raises an error if a table can no longer be distributed.
create or replace function synapsedb.refresh_shard_triggers(tables oid[]) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $refresh$
declare
    t record;
    is_sharded boolean;
begin
    delete from synapsedb.distribution where not exists (select from pg_class where oid = relation);
    delete from synapsedb.placement where not exists (select from pg_class where oid = relation);
    is_sharded := exists (select from synapsedb.distribution);
    if is_sharded <> exists (select from pg_event_trigger where evtname = 'synapsedb_shards' and evtenabled = 'A') then
        execute format('alter event trigger synapsedb_shards %1$s; alter event trigger synapsedb_shards_drop %1$s',
            case when is_sharded then 'enable always' else 'disable' end);
        tables := null;
    elsif not is_sharded then
        return;
    end if;
    for t in
        select c.oid::regclass as relation, c.relkind, c.relpersistence, d.key as old_key,
            case when not c.relispartition then d.key else (
                select a.attnum from synapsedb.distribution root
                join pg_attribute k on (k.attrelid, k.attnum) = (root.relation, root.key)
                join pg_attribute a on (a.attrelid, a.attname) = (c.oid, k.attname)
                where root.relation = pg_partition_root(c.oid)) end as key
        from unnest(coalesce(tables, array(select oid from pg_class where oid >= 16384))) o join pg_class c on c.oid = o
        left join synapsedb.distribution d on d.relation = c.oid
        where c.relkind in ('r', 'p', 'f') and c.relpersistence <> 't' and c.relnamespace <> 'synapsedb'::regnamespace
        order by c.oid
    loop
        if t.key is not null and synapsedb.key_obstacle(t.relation, t.key) is not null then
            raise exception 'table % cannot be distributed: %', t.relation, synapsedb.key_obstacle(t.relation, t.key)
                using errcode = 'feature_not_supported', detail = 'Nothing was changed.',
                hint = 'To make such a change to a distributed table, call synapsedb.undistribute() first.';
        elsif t.key is distinct from t.old_key then
            delete from synapsedb.distribution where relation = t.relation;
            insert into synapsedb.distribution select t.relation, t.key where t.key is not null;
        end if;
    end loop;
    for t in
        select c.oid, c.relkind, d.key, is_sharded and c.relpersistence = 'p' as is_checked
        from unnest(coalesce(tables, array(select oid from pg_class where oid >= 16384))) o join pg_class c on c.oid = o
        left join synapsedb.distribution d on d.relation = c.oid
        where c.relkind in ('r', 'p') and c.relpersistence <> 't' and c.relnamespace <> 'synapsedb'::regnamespace
        order by c.oid
    loop
        perform synapsedb.put_row_trigger(t.oid, t.is_checked and t.relkind = 'r'),
            synapsedb.put_lock_trigger(t.oid, t.is_checked and t.relkind = 'r');
        perform synapsedb.put_statement_triggers(t.oid, t.key is not null, t.is_checked);
        if t.relkind = 'r' and (exists (select from synapsedb.placement)
            or exists (select from pg_trigger where (tgrelid, tgname) = (t.oid, '!synapsedb_placement')))
        then
            perform synapsedb.refresh_placement(t.oid);
        end if;
    end loop;
end
$refresh$;

create or replace function synapsedb.refresh_shards_after_ddl() returns event_trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $after$
declare
    internal constant text := '^("?!?synapsedb_.* on |synapsedb[.])|pg_temp[.]';
    tables oid[];
    is_relevant boolean;
begin
    if tg_event = 'ddl_command_end' then
        is_relevant := exists (select from pg_event_trigger_ddl_commands() where object_type <> 'index' and object_identity !~ internal);
    end if;
    if tg_event = 'sql_drop' then
        is_relevant := exists (select from pg_event_trigger_dropped_objects()
            where original and object_type <> 'index' and object_identity !~ internal);
        if exists (select from pg_event_trigger_dropped_objects()
            where not is_temporary and classid in ('pg_class'::regclass, 'pg_constraint'::regclass))
        then
            -- The trigger of a table without votes and parents must change only if a column is dropped.
            tables := array(select tgrelid from pg_trigger where tgname = 'synapsedb_shard_row' and tgtype & 4 <> 0
                union select relation from synapsedb.distribution
                union select objid from pg_event_trigger_dropped_objects() where classid = 'pg_class'::regclass and objsubid > 0);
        end if;
    elsif tg_tag in ('ALTER TYPE', 'ALTER DOMAIN') then
        tables := array(select relation from synapsedb.placement union select oid from pg_class where reloftype <> 0);
    elsif tg_tag = 'CREATE TRIGGER' then
        perform synapsedb.put_lock_trigger(tgrelid, true) from pg_trigger where tgname = 'synapsedb_shard_row' and tgrelid = any (
            synapsedb.with_neighbors(array(select g.tgrelid from pg_event_trigger_ddl_commands() join pg_trigger g on g.oid = objid)));
    elsif tg_tag = 'ALTER SEQUENCE' then
        tables := array(select relation from synapsedb.distribution);
    elsif tg_tag ~ 'TABLE|INTO|SCHEMA|INDEX' then
        tables := synapsedb.with_neighbors(array(
            select coalesce(i.indrelid, o.objid) from pg_event_trigger_ddl_commands() o left join pg_index i on i.indexrelid = o.objid
            where o.classid = 'pg_class'::regclass and o.schema_name not in ('pg_temp', 'synapsedb')));
        tables := array(select unnest(tables) union select inhparent from pg_inherits where inhrelid = any (tables)
            union select relid from unnest(tables) t join pg_partitioned_table on partrelid = t, pg_partition_ancestors(t)
            -- Reads of a partially stored table would miss rows of a temporary child.
            union select inhparent from pg_event_trigger_ddl_commands() o join pg_inherits on inhrelid = o.objid
                join synapsedb.placement on relation = inhparent where o.classid = 'pg_class'::regclass);
    end if;
    if cardinality(tables) > 0 then
        perform synapsedb.refresh_shard_triggers(tables);
    end if;
    if cardinality(tables) > 0 and tg_event = 'ddl_command_end' then
        perform synapsedb.validate_placed_tables(tg_tag,
            (select min(objid) from pg_event_trigger_ddl_commands() where tg_tag = 'CREATE INDEX'));
    elsif cardinality(tables) > 0 and tg_tag like 'DROP %' then
        perform synapsedb.validate_placed_tables(tg_tag, null);
    end if;
    if tg_event = 'ddl_command_end' and tg_tag in ('ALTER TABLE', 'ALTER SEQUENCE') and synapsedb.captures_ddl() then
        perform synapsedb.warn_of_unordered_values(relation, true) from synapsedb.distributed_tables where relation::oid = any (tables);
        perform synapsedb.check_rebuilt_indexes(tables);
    end if;
    perform synapsedb.refresh_guards() where tg_tag ~ '^CREATE.* (TABLE|SCHEMA)$' and exists (select from synapsedb.placement);
    if is_relevant and tg_tag <> 'ALTER SEQUENCE' and exists (select from synapsedb.placement where nodes <> '{}') then
        perform synapsedb.refresh_definitions(true);
    end if;
end
$after$;
drop function if exists synapsedb.refuse_unnamed_calls();

revoke all on function synapsedb.note_undistributed_write(), synapsedb.note_distributed_truncate(),
    synapsedb.note_unchecked_write(), synapsedb.put_lease_trigger(oid, boolean), synapsedb.put_row_trigger(oid, boolean),
    synapsedb.put_lock_trigger(oid, boolean), synapsedb.shard_trigger_function(text), synapsedb.refresh_shard_triggers(oid[]),
    synapsedb.put_statement_triggers(oid, boolean, boolean), synapsedb.put_update_counter(oid, boolean) from public;

do $triggers$
begin
    if not exists (select from pg_catalog.pg_event_trigger where evtname = 'synapsedb_shards') then
        create event trigger synapsedb_shards on ddl_command_end
            when tag in ('CREATE TABLE', 'CREATE TABLE AS', 'SELECT INTO', 'CREATE FOREIGN TABLE', 'CREATE SCHEMA', 'CREATE INDEX',
                'ALTER TABLE', 'ALTER SEQUENCE', 'ALTER TYPE', 'ALTER DOMAIN', 'CREATE FUNCTION', 'CREATE VIEW', 'CREATE PROCEDURE',
                'CREATE AGGREGATE', 'CREATE TRIGGER', 'CREATE RULE', 'CREATE POLICY', 'CREATE EXTENSION', 'CREATE MATERIALIZED VIEW',
                'ALTER FUNCTION', 'ALTER PROCEDURE', 'ALTER ROUTINE', 'ALTER AGGREGATE', 'ALTER VIEW', 'ALTER POLICY', 'ALTER EXTENSION',
                'ALTER MATERIALIZED VIEW')
            execute function synapsedb.refresh_shards_after_ddl();
        create event trigger synapsedb_shards_drop on sql_drop execute function synapsedb.refresh_shards_after_ddl();
        alter event trigger synapsedb_shards disable;
        alter event trigger synapsedb_shards_drop disable;
    end if;
end
$triggers$;
