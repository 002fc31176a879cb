-- Draining: before DDL that can invalidate a concurrent write, the other nodes stop writing to its tables, and this node applies
-- what they have written. A transaction makes its request with shared advisory locks, which end with it:
--
--   (1398361601, table)    (1398361602, schema)    (1398361603, ticket), only while it waits
--
-- The agent checks the role's privileges, and reports in the name of a session: `synapsedb drain <pid> <ticket> <state>`.

-- Whether the current transaction created the table. The rows of system columns are written only once.
create or replace function synapsedb.is_new_table(relation oid) returns boolean language plpgsql
set search_path = pg_catalog, pg_temp as $new$
begin
    return synapsedb.is_own_xid((select xmin from pg_attribute where attrelid = relation and attnum = -1));
end
$new$;

-- Rejects a drain whose barriers would wait for the row locks that the transaction itself holds on other nodes.
create or replace function synapsedb.check_remote_locks(tables oid[], schemas oid[]) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $check$
declare
    locked regclass;
begin
    for locked in
        select c.oid from string_to_table(current_setting('synapsedb.remotely_locked', true), ' ') id join pg_class c on c.oid = id::oid
        where relnamespace = any (schemas) or tables && (array(select relid::oid from pg_partition_ancestors(c.oid)) || c.oid)
    loop
        raise exception 'cannot combine DDL with earlier writes or row locks on table % that involve other nodes', locked
            using errcode = 'feature_not_supported', detail = 'The statement had no effect.',
                hint = 'Run the DDL first, or in a separate transaction.';
    end loop;
end
$check$;

-- Drains the tables, with their partitions, and all tables of the schemas. Returns whether it had to wait.
create or replace function synapsedb.drain(tables oid[], schemas oid[], has_run boolean) returns boolean language plpgsql
set search_path = pg_catalog, pg_temp as $drain$
declare
    drained constant text := coalesce(nullif(current_setting('synapsedb.drained', true), ''), ',');
    started constant timestamptz := clock_timestamp();
    ticket constant integer := (date_part('epoch', started) * 1000000)::bigint % 2147483647;
    prefix constant text := format('synapsedb drain %s %s ', pg_backend_pid(), ticket);
    state text;
    step integer := 0;
begin
    -- A table that this transaction has dropped is no longer in the catalogs.
    tables := array(select distinct t from unnest(tables) t left join pg_class c on c.oid = t
        where strpos(drained, ',' || t || ',') = 0
            and (c.oid is null or c.relkind in ('r', 'p') and c.relpersistence = 'p'
                and (c.relhassubclass or not synapsedb.is_new_table(t))));
    schemas := array(select distinct s from unnest(schemas) s where strpos(drained, ',s' || s || ',') = 0);
    if cardinality(tables) + cardinality(schemas) = 0 or synapsedb.acquire_ddl_lock(has_run) is null then
        return false;
    end if;
    perform synapsedb.check_remote_locks(tables, schemas), pg_current_xact_id();
    perform pg_advisory_xact_lock_shared(1398361601, t::integer) from unnest(tables) t;
    perform pg_advisory_xact_lock_shared(1398361602, s::integer) from unnest(schemas) s;
    -- Rolling the block back releases the ticket.
    begin
        perform pg_advisory_xact_lock_shared(1398361603, ticket);
        loop
            perform synapsedb.wait_for_agent('writes on other nodes to drain', started, step, state = 'applying', has_run);
            state := (select substr(name, length(prefix) + 1) from synapsedb.agent_sessions() where starts_with(name, prefix));
            exit when state = 'done' or (synapsedb.read_ddl_gate()).state = 'unavailable';
            step := step + 1;
        end loop;
        raise sqlstate 'SY0D0';
    exception when sqlstate 'SY0D0' then
    end;
    tables := tables || array(select oid from pg_class where relnamespace = any (schemas) and relkind in ('r', 'p'));
    perform set_config('synapsedb.drained', drained || (select string_agg(key || ',', '')
        from (select t::text from unnest(tables) t union all select 's' || s from unnest(schemas) s) keys (key)), true);
    return true;
end
$drain$;

create or replace function synapsedb.is_drain_enabled() returns boolean language sql stable
    return coalesce(nullif(pg_catalog.current_setting('synapsedb.ddl_drain', true), '')::boolean, true);

-- What the statements of a text do to the tables and schemas that they name: `changes` a table in a way that can invalidate a
-- write, `keeps` its writes valid, `widens` it by a column, `splits` its default partition, or changes a `schema` or a `type`. The
-- text is not parsed, so the result can be incomplete.
create or replace function synapsedb.named_targets(source text) returns table (effect text, name text)
language plpgsql set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $named$
declare
    part constant text := '(?:"(?:[^"]|"")+"|[^\x01-\x40\x5b-\x5e\x60\x7b-\x7f][^\x01-\x23\x25-\x2f\x3a-\x40\x5b-\x5e\x60\x7b-\x7f]*)';
    qualified constant text := '(' || part || '(?:\s*\.\s*' || part || '){0,2})';
    statement text;
    found text[];
begin
    for statement in
        select string_to_table(regexp_replace(source,
            '("(?:[^"]|"")*")|''[^'']*''|--[^\n]*|/\*(?:[^*]|\*+[^*/])*\*+/|\$\$(?:[^$]|\$[^$])*\$\$', '\1 ', 'g'), ';')
    loop
        if statement ~* '^\s*alter\s+table\M' then
            found := regexp_match(statement, '^\s*alter\s+table\s+(?:if\s+exists\s+)?(?:only\s+)?' || qualified || '(.*)', 'i');
            continue when found is null;
            if found[2] ~* '^\s*attach\s+partition\M' then
                return query values ('keeps', found[1]), ('splits', found[1]),
                    ('changes', (regexp_match(found[2], 'partition\s+' || qualified, 'i'))[1]);
            elsif found[2] !~* '^\s*detach\s+partition\M' and found[2] ~* ('\m(rename|schema|type|constraint|check|unique|primary'
                '|foreign|references|exclude|unlogged|generated|expression|(small|big)?serial[248]?|drop|inherit|identity)\M'
                '|\mnot\s+null\M|\mdefault\M.*\(')
            then
                return query select 'changes', found[1]
                    union all select 'references', m[1] from regexp_matches(found[2], '\mreferences\s+' || qualified, 'gi') m;
            else
                return query select 'keeps', found[1] union all select 'widens', found[1] where found[2] ~* '\madd\M';
            end if;
        -- An expression or a predicate can raise an error for a row.
        elsif statement ~* '^\s*create\s+(unique\s+index\M|index\M.*(\([^)]*\(|\mwhere\M))' then
            return query select 'changes', (regexp_match(statement, '\son\s+(?:only\s+)?' || qualified, 'i'))[1];
        elsif statement ~* '^\s*create\s.*\mpartition\s+of\M' then
            return query select 'splits', (regexp_match(statement, '\mpartition\s+of\s+' || qualified, 'i'))[1];
        elsif statement ~* '^\s*drop\s+(table|schema)\M' then
            return query select case when statement ~* '^\s*drop\s+table' then 'changes' else 'schema' end, m[1]
                from regexp_matches(regexp_replace(statement, '^\s*drop\s+\w+(\s+if\s+exists)?', ',', 'i'), ',\s*' || qualified, 'g') m;
        elsif statement ~* '^\s*alter\s+schema\s.*\mrename\M' then
            return query select 'schema', (regexp_match(statement, 'schema\s+' || qualified, 'i'))[1];
        elsif statement ~* '^\s*alter\s+type\s.*\m(attribute|rename)\M' then
            return query select 'type', (regexp_match(statement, 'type\s+' || qualified, 'i'))[1];
        end if;
    end loop;
end
$named$;

-- The running statement has not been examined, so client_drain_changed() must assume the worst.
create or replace function synapsedb.forget_ddl_text() returns boolean language sql
    return pg_catalog.set_config('synapsedb.ddl_text', '', true) || pg_catalog.set_config('synapsedb.ddl_keeps', '', true) <> '';

-- Drains what the text names. `synapsedb.ddl_keeps` becomes the list of the tables that its statements leave writable, or `all`.
create or replace function synapsedb.drain_named(tag text, source text, is_nested boolean, path name[]) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $named$
declare
    -- A text of several statements is examined once.
    key constant text := case when not is_nested and strpos(source, ';') > 0
        then concat(extract(epoch from statement_timestamp()), octet_length(source), path) end;
    noted text;
    folded text;
    tables oid[];
    schemas oid[];
    kept text;
begin
    if tag not in ('CREATE TABLE', 'CREATE INDEX', 'ALTER TABLE', 'DROP TABLE', 'ALTER SCHEMA', 'DROP SCHEMA', 'ALTER TYPE')
        or key = current_setting('synapsedb.ddl_text', true) or not synapsedb.is_drain_enabled()
    then
        return false;
    end if;
    noted := set_config('synapsedb.ddl_text', coalesce(key, ''), true);
    folded := lower(source collate "C");
    if strpos(folded, 'alter') + strpos(folded, 'drop') + strpos(folded, 'partition') = 0
        and (strpos(folded, 'index') = 0 or strpos(folded, 'unique') + strpos(folded, 'where') = 0 and folded not like '%(%(%')
    then
        noted := set_config('synapsedb.ddl_keeps', 'all', true);
        return false;
    end if;
    with targets as materialized (
        select t.effect, names, case when t.effect <> 'schema' then (
            select c.oid from pg_namespace n join pg_class c on c.relnamespace = n.oid and c.relname = names[cardinality(names)]
            where n.nspname = any (case cardinality(names) when 1 then path else array[names[cardinality(names) - 1]] end)
            order by array_position(path, n.nspname) limit 1) end as relation
        from (select distinct * from synapsedb.named_targets(source)) t, cast(parse_ident(t.name) as name[]) names)
    select array(
            select relation from targets where effect = 'changes' and relation is not null
            -- A new table has no rows that a concurrent delete could leave without their parent.
            union select relation from targets where effect = 'references' and relation is not null
                and exists (select from targets where effect = 'changes' and relation is not null
                    and not synapsedb.is_new_table(relation))
            -- A conflict policy compares and combines whole rows, which must have the same columns.
            union select relation from targets where effect = 'widens' and exists (
                select from synapsedb.policy p, to_regclass(format('%I.%I', p.schema_name, p.table_name)) ruled
                where p.policy <> 'last_write_wins' and relation in (ruled, pg_partition_root(ruled)))
            -- Once a composite type is locked, its earlier rows cannot be decoded.
            union select unnest(synapsedb.tables_of_type((select reltype from pg_class where oid = relation)))
                from targets where effect = 'type' and relation is not null
            union select p.partdefid from targets join pg_partitioned_table p on p.partrelid = relation
                where effect = 'splits' and p.partdefid <> 0),
        array(select n.oid from targets join pg_namespace n on n.nspname = names[1] where effect = 'schema'),
        concat(',', (select string_agg(relation || ',', '') from targets where effect = 'keeps'))
    into tables, schemas, kept;
    noted := set_config('synapsedb.ddl_keeps', kept, true);
    return synapsedb.drain(tables, schemas, false);
end
$named$;

-- The tables with a column that contains a value of the type.
create or replace function synapsedb.tables_of_type(type oid) returns oid[] language sql stable
set search_path = pg_catalog, pg_temp as $tables$
    with recursive types (oid) as (
        select tables_of_type.type
        union
        select coalesce(c.reltype, d.objid) from types t
        join pg_depend d on (d.refclassid, d.refobjid) = ('pg_type'::regclass, t.oid)
        left join pg_class c on d.classid = 'pg_class'::regclass and c.oid = d.objid
        where d.classid = 'pg_type'::regclass or c.reltype <> 0)
    select array(select c.oid from types t join pg_type y using (oid) join pg_class c on c.oid = y.typrelid where c.relkind = 'r')
$tables$;

-- Drains what a statement has changed, where drain_named() could not. The statement holds its locks by now, so it fails with
-- 40001 if rows were still on their way.
create or replace function synapsedb.client_drain_changed() returns event_trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $changed$
declare
    kept constant text := coalesce(current_setting('synapsedb.ddl_keeps', true), '');
    tables oid[];
    schemas oid[];
    stack text;
begin
    if kept = 'all' and tg_tag in ('CREATE TABLE', 'CREATE INDEX') or not synapsedb.coordinates_ddl()
        or tg_tag <> 'ALTER TYPE' and not synapsedb.is_drain_enabled()
    then
        return;
    end if;
    get diagnostics stack = pg_context;
    if strpos(stack, 'synapsedb.upkeep_ddl()') > 0 then
        return;
    elsif tg_event = 'sql_drop' then
        tables := array(select objid from pg_event_trigger_dropped_objects()
            where object_type = 'table' and not is_temporary and (original or tg_tag <> 'DROP TABLE'));
    elsif tg_tag in ('ALTER TYPE', 'ALTER DOMAIN') then
        tables := array(select unnest(synapsedb.tables_of_type(coalesce(c.reltype, o.objid)))
            from pg_event_trigger_ddl_commands() o left join pg_class c on o.classid = 'pg_class'::regclass and c.oid = o.objid
            where concat(current_query(), stack) ~* '\m(rename|attribute|constraint|check|null)\M'
                -- The context does not quote the statements of an SQL function.
                or strpos(stack, 'SQL function "') > 0);
    elsif tg_tag = 'ALTER SCHEMA' then
        schemas := array(select objid from pg_event_trigger_ddl_commands() where kept = '');
    elsif tg_tag = 'CREATE TABLE' then
        tables := array(select p.partdefid from pg_event_trigger_ddl_commands() o
            join pg_inherits i on o.classid = 'pg_class'::regclass and i.inhrelid = o.objid
            join pg_partitioned_table p on p.partrelid = i.inhparent and p.partdefid <> 0);
    else
        with changed as (
            select coalesce(i.indrelid, k.conrelid, o.objid) as relation from pg_event_trigger_ddl_commands() o
            left join pg_index i on o.classid = 'pg_class'::regclass and i.indexrelid = o.objid
            left join pg_constraint k on o.classid = 'pg_constraint'::regclass and k.oid = o.objid
            where o.classid in ('pg_class'::regclass, 'pg_constraint'::regclass) and (tg_tag = 'ALTER TABLE' or i.indisunique)),
        invalidated as (select relation from changed where strpos(kept, ',' || relation || ',') = 0)
        select array(select relation from invalidated
            union select k.confrelid from invalidated join pg_constraint k on k.conrelid = relation
                where k.contype = 'f' and kept = '' and synapsedb.is_own_xid(k.xmin) and not synapsedb.is_new_table(relation))
        into tables;
    end if;
    if (cardinality(tables) > 0 or cardinality(schemas) > 0) and synapsedb.is_drain_enabled() then
        perform synapsedb.drain(tables, schemas, true);
    end if;
    if tg_tag = 'ALTER TYPE' then
        perform synapsedb.await_local_writers(tables);
    end if;
end
$changed$;

-- PostgreSQL changes a type or a function without locking the tables that use it. The rows of an open transaction would follow
-- the change in the stream, although they were written for the earlier definition.
create or replace function synapsedb.await_local_writers(tables oid[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $await$
declare
    relation regclass;
begin
    for relation in select oid from pg_class where oid = any (tables) and relkind in ('r', 'p') and relpersistence = 'p' order by oid loop
        begin
            execute format('lock table only %s in share mode', relation);
        exception when deadlock_detected then
            -- To analyze the table, autovacuum waits for a composite type that this transaction has altered.
            perform pg_stat_clear_snapshot();
            perform pg_cancel_backend(pid) from pg_stat_activity
                where backend_type = 'autovacuum worker' and pg_backend_pid() = any (pg_blocking_pids(pid));
            if not found then
                raise;
            end if;
            execute format('lock table only %s in share mode', relation);
        end;
    end loop;
end
$await$;

revoke all on function synapsedb.check_remote_locks(oid[], oid[]),
    synapsedb.is_new_table(oid), synapsedb.drain(oid[], oid[], boolean), synapsedb.named_targets(text),
    synapsedb.drain_named(text, text, boolean, name[]), synapsedb.tables_of_type(oid), synapsedb.await_local_writers(oid[]) from public;
