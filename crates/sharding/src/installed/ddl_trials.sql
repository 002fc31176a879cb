-- DDL takes no vote, and its node lacks rows that could make it fail. The other nodes therefore run the DDL of the transaction in a
-- *trial* and roll it back, while its tables are drained (docs/decisions/068-trial-runs-of-ddl.md).

-- The rows that tell_ddl() has put into the stream. The agent deletes those of committed transactions.
create unlogged table if not exists synapsedb.trial_statement (
    xid xid8 not null default pg_catalog.pg_current_xact_id(),
    id bigint not null,
    payload text not null
);

-- The agent's socket for trials. Other processes can reach it too, so a request carries `secret`.
create unlogged table if not exists synapsedb.trial_service (
    only_row boolean primary key default true check (only_row),
    socket uuid not null,
    secret uuid not null
);

-- The nodes of earlier releases neither run trials nor lock the parents in other shards.
create or replace function synapsedb.require_updated_agents(target regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $updated$
begin
    if not exists (select from synapsedb.shard_map where are_agents_updated) then
        raise exception 'cannot change partially stored table % until all agents run this release', target
            using errcode = 'object_not_in_prerequisite_state', detail = 'Nothing was changed.', hint = 'Finish the rolling upgrade.';
    end if;
end
$updated$;

-- Runs a trial in a transaction of the agent. Returns the shards of the tables that this node has `stored`, or the fields of the
-- `error` and whether the last statement has raised it.
create or replace function synapsedb.run_trial(trial jsonb) returns jsonb language plpgsql
set search_path = pg_catalog, pg_temp as $run$
declare
    names constant text[] := array(select jsonb_array_elements_text(trial -> 'tables'));
    rules constant text[] := synapsedb.column_rules(to_regclass(names[1]));
    remaining integer := jsonb_array_length(trial -> 'statements');
    ddl jsonb;
    e record;
begin
    for ddl in select jsonb_array_elements(trial -> 'statements') loop
        remaining := remaining - 1;
        perform set_config('lock_timeout', trial ->> 'lock_timeout', true);
        perform synapsedb.run_ddl(ddl ->> 'role', ddl ->> 'search_path', ddl ->> 'query',
            ((ddl -> 'settings') || coalesce(ddl -> 'session', '{}'))::json);
    end loop;
    if trial ->> 'plain_index' is not null then
        perform set_config('lock_timeout', trial ->> 'lock_timeout', true);
        perform synapsedb.index_long_rows(names[1]::regclass, relname, columns, definition)
        from jsonb_to_record(trial -> 'plain_index') i (relname name, columns name[], definition text);
    elsif (trial -> 'is_concurrent')::boolean then
        perform synapsedb.refuse_placement(t, synapsedb.placement_obstacle(t)), synapsedb.refuse_new_serial(t, rules)
        from cast(names[1] as regclass) t;
    end if;
    perform synapsedb.check_unvalidated(t) from unnest(names::regclass[]) t;
    return jsonb_build_object('stored', bit_and((synapsedb.local_shards(t)).stored)) from unnest(names::regclass[]) t;
exception
    when sqlstate 'SY003' then
        return jsonb_build_object('unavailable', sqlerrm || ' has not completed');
    when assert_failure or others then
        select sqlstate as errcode, sqlerrm as message, '' as detail, '' as hint, '' as schema, '' as table, '' as column,
            '' as datatype, '' as constraint into e;
        get stacked diagnostics e.detail = pg_exception_detail, e.hint = pg_exception_hint, e.schema = schema_name,
            e.table = table_name, e.column = column_name, e.datatype = pg_datatype_name, e.constraint = constraint_name;
        return jsonb_build_object('error', to_jsonb(e), 'is_last', remaining = 0);
end
$run$;

-- Has the agent run a trial on the other nodes, and returns their results as an array. A call of dblink cannot be canceled, so the
-- backend polls.
create or replace function synapsedb.await_trial(trial jsonb) returns jsonb language plpgsql
set search_path = pg_catalog, pg_temp as $await$
declare
    service constant synapsedb.trial_service := (select s from synapsedb.trial_service s);
    started constant timestamptz := clock_timestamp();
    results text;
begin
    loop
        select value into results from pg_synapsedb.dblink(
            format('host=@synapsedb-%s,/proc/self/cwd/pg_stat_tmp/synapsedb-%1$s port=1 user=backend', service.socket),
            jsonb_build_object('reader', service.secret, 'shards', 0, 'branch', trial::text, 'pid', pg_backend_pid(),
                'is_repeatable', false)::text) as r (value text);
        exit when found;
        trial := null;
        -- The trial can be waiting for a statement of another node whose branch waits here for this transaction.
        perform pg_terminate_backend(pid) from synapsedb.agent_sessions()
        where clock_timestamp() > started + interval '1 s' and name = 'synapsedb shard reader' and waits_for_lock
            and pg_backend_pid() = any (pg_blocking_pids(pid));
        perform pg_sleep(least(0.01 + date_part('epoch', clock_timestamp() - started) / 10, 0.2));
    end loop;
    return results;
exception when sqlclient_unable_to_establish_sqlconnection or connection_failure then
    return '[{"unavailable": "the server cannot reach its agent"}]';
end
$await$;

-- Whether the transaction may have written rows of these tables.
create or replace function synapsedb.may_have_written(tables oid[]) returns boolean language sql
set search_path = pg_catalog, pg_temp as $written$
    select cardinality(tables) > 0 and current_setting('synapsedb.has_truncated', true) is not distinct from 'on'
        or exists (select from pg_lock_status() where pid = pg_backend_pid() and mode = 'RowExclusiveLock'
            and relation = any (synapsedb.with_descendants(tables)))
$written$;

create or replace function synapsedb.refuse_after_writes(target regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $refuse$
begin
    raise exception 'cannot validate partially stored table % after writes in the same transaction', target
        using errcode = 'feature_not_supported', detail = 'The other nodes cannot see these writes. The statement was rolled back.',
        hint = 'Commit the writes first. In a Django migration, set atomic = False.';
end
$refuse$;

-- Raises the error that the DDL of the transaction causes in any shard of the tables. `concurrent` is the payload of a statement that
-- has not run yet, or has the arguments of index_long_rows() as `plain_index`.
create or replace function synapsedb.try_ddl(tables regclass[], concurrent jsonb) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $try$
declare
    stored constant bigint := (select bit_and((synapsedb.local_shards(t)).stored) from unnest(tables) t);
    results jsonb;
    failed jsonb;
begin
    if stored = -1 and concurrent is null then
        return;
    elsif synapsedb.acquire_ddl_lock(concurrent is null) is null or current_setting('synapsedb.ddl_epoch', true) = 'none' then
        raise exception 'cannot validate partially stored table % without a majority of the nodes', tables[1]
            using errcode = 'object_not_in_prerequisite_state', detail = 'Nothing was changed.', hint = 'Check `synapsedb status`.';
    end if;
    perform synapsedb.require_updated_agents(tables[1]);
    results := synapsedb.await_trial(jsonb_build_object('tables', tables::text[], 'is_concurrent', concurrent is not null,
        'lock_timeout', coalesce(nullif(current_setting('lock_timeout'), '0'), '1min'), 'plain_index', concurrent -> 'plain_index',
        'statements', array(select jsonb_build_array(id, payload) from (
            select id, payload from synapsedb.trial_statement where xid = pg_current_xact_id()
            union all select 0, concurrent::text where concurrent ? 'query') statements order by id)));
    failed := (select r from jsonb_array_elements(results) r where r ? 'error' order by r #>> '{error, errcode}' limit 1);
    if failed #>> '{error, errcode}' ~ '^2[23]' and (not (failed -> 'is_last')::boolean or synapsedb.may_have_written(tables)) then
        perform synapsedb.refuse_after_writes(tables[1]);
    elsif failed is not null then
        -- RAISE would send empty fields.
        execute (select format('do %L', 'begin raise using ' || string_agg(format('%s = %L', key, value), ', ') || '; end')
            from jsonb_each_text(failed -> 'error') where value <> '');
    elsif stored | (select coalesce(bit_or((r -> 'stored')::bigint), 0) from jsonb_array_elements(results) r) <> -1
        or results <> '[]' and not results @? '$[*].stored'
    then
        raise exception 'could not validate all shards of table %: %', tables[1],
                coalesce(jsonb_path_query_first(results, '$[*].unavailable') #>> '{}', 'some have no running replica that is complete')
            using errcode = 'serialization_failure', detail = 'Nothing was changed.',
            hint = 'Check `synapsedb status`, then retry the transaction.';
    end if;
end
$try$;

-- Whether the client's statement is CREATE INDEX CONCURRENTLY.
create or replace function synapsedb.is_concurrent_build() returns boolean language sql
set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $concurrent$
    select left(current_query(), 10000)
        ~* replace('^_*create_+(unique_+)?index_+concurrently(_|")', '_', '(?:\s|--[^\n\r]*[\n\r]|/\*(?:[^*/]|\*(?!/)|/(?!\*))*\*/)')
$concurrent$;

-- An error at the end of CREATE INDEX CONCURRENTLY would leave the index, so its trial precedes it. This function has no SET clause,
-- so that it sees the caller's search_path.
create or replace function synapsedb.start_index_build() returns event_trigger language plpgsql as $start$
begin
    if synapsedb.captures_ddl() and synapsedb.is_concurrent_build() then
        perform synapsedb.try_index_build(pg_catalog.current_setting('search_path'), pg_catalog.current_schemas(true));
    end if;
end
$start$;

create or replace function synapsedb.try_index_build(path text, schemas name[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $invoker$
declare
    ignored text;
begin
    ignored := synapsedb.try_index_build_as(current_user, path, schemas) as verified;
end
$invoker$;

create or replace function synapsedb.try_index_build_as(claimed name, path text, schemas name[]) returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp as $build$
declare
    caller constant name := synapsedb.verified_caller(claimed);
    -- Null unless the index is unique, or has an expression or a predicate.
    names constant name[] := (select parse_ident(name) from synapsedb.named_targets(current_query()) limit 1);
    target constant regclass := (
        select c.oid from pg_namespace n join pg_class c on (c.relnamespace, c.relname) = (n.oid, names[cardinality(names)])
        where n.nspname = any (case cardinality(names) when 1 then schemas else array[names[cardinality(names) - 1]] end)
        order by array_position(schemas, n.nspname) limit 1);
begin
    -- PostgreSQL rejects the statement of another role, and in a transaction block.
    if not synapsedb.is_concurrent_build() or current_setting('synapsedb.ddl_epoch', true) <> '' or not exists (
        select from synapsedb.placement join pg_class on oid = relation where relation = target and pg_has_role(caller, relowner, 'usage'))
    then
        return;
    end if;
    perform synapsedb.drain(array[target], null, false);
    execute format('lock table only %s in share mode', target);
    update synapsedb.placement set (builder, build_start) = (pg_backend_pid(), statement_timestamp()) where relation = target;
    perform synapsedb.try_ddl(array[target], synapsedb.with_session_settings(jsonb_build_object('tag', 'CREATE INDEX',
        'query', current_query(), 'ordinal', 1, 'whole', false, 'role', caller, 'search_path', path,
        'settings', synapsedb.meaning(node, caller)), target)) from synapsedb.node;
end
$build$;

-- Builds an index of plain columns on a copy of the rows that could be too long for it, and so blocks no writes.
-- `definition` starts with USING. The caller rolls back.
create or replace function synapsedb.index_long_rows(target regclass, index name, columns name[], definition text)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $long$
declare
    -- Well below the limit of every built-in access method.
    harmless_bytes constant integer := 1000;
    copy constant name := (select relname from pg_class where oid = target);
    c record;
begin
    select string_agg(quote_ident(attname), ', ') as names,
        string_agg(format('%I %s', attname, format_type(atttypid, atttypmod)), ', ') as types,
        string_agg(format('coalesce(pg_catalog.pg_column_size(%I), 0)', attname), ' + ') as size
    into c from pg_attribute where attrelid = target and attname = any (columns);
    execute format('create temporary table %I as select * from synapsedb.call_as($1, $2, $3, $4) as r (%s)', copy, c.types)
        using synapsedb.role_for(array[target], true), synapsedb.table_search_path(target),
            format('select %s from only %s where %s > %s', c.names, target, c.size, harmless_bytes), c.types;
    execute format('create index %I on pg_temp.%I %s', index, copy, definition);
end
$long$;

-- The trial of a plain index holds up no writes, so a value that is too long can follow it.
create or replace function synapsedb.warn_of_long_values(target regclass, index name, columns name[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $warn$
declare
    -- Below the limit of an entry in every built-in access method.
    harmless_bytes constant integer := 2000;
begin
    if (select sum(case when attlen > 0 then attlen + 8
            when atttypid in ('varchar'::regtype, 'bpchar'::regtype) and atttypmod > 0 then 4::bigint * atttypmod
            when atttypid = 'numeric'::regtype and atttypmod > 0 then (atttypmod >> 17) + 16
            else harmless_bytes + 1 end)
        from pg_attribute where attrelid = target and attname = any (columns)) > harmless_bytes
    then
        raise warning 'index "%" of partially stored table % might not be built on all nodes', index, target
            using detail = 'If a client writes a value that is too long for the index before all nodes have built it, '
                    'a node quarantines the index or the row.',
                hint = 'Check `synapsedb repl quarantine` when synapsedb.pending_index is empty on all nodes.';
    end if;
end
$warn$;

-- The trial of the other concurrent builds. It runs when the build commits its catalog entry, so an error leaves no index.
create or replace function synapsedb.try_plain_index() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp set quote_all_identifiers = off as $plain$
declare
    built record;
begin
    for built in
        select relation, relname, pg_get_indexdef(indexrelid) as definition,
            array(select attname from pg_attribute where attrelid = relation and attnum = any (indkey)) as columns
        from synapsedb.placement join pg_index i on indrelid = relation join pg_class c on c.oid = indexrelid
        where nodes <> '{}' and not indisvalid and i.xmin = pg_current_xact_id()::xid
            and not indisunique and indexprs is null and indpred is null
            and exists (select from pg_attribute where attrelid = indexrelid and attlen < 0)
    loop
        built.definition := substr(built.definition, length(format('CREATE INDEX %I ON %s ', built.relname, built.relation)));
        perform synapsedb.try_ddl(array[built.relation], jsonb_build_object('plain_index', built));
        perform synapsedb.warn_of_long_values(built.relation, built.relname, built.columns);
    end loop;
    return null;
end
$plain$;

-- A rebuild would make an invalid index valid without a trial. Does nothing if the index is null.
create or replace function synapsedb.refuse_rebuild(invalid regclass) returns void language plpgsql strict
set search_path = pg_catalog, pg_temp as $refuse$
begin
    raise exception 'cannot rebuild the indexes of partially stored table % while it has an invalid index',
            (select indrelid::regclass from pg_index where indexrelid = invalid)
        using errcode = 'feature_not_supported', detail = format('Index %s was not checked in all shards. No index was rebuilt.', invalid),
        hint = 'Drop the invalid indexes of the table, and create them again.';
end
$refuse$;

-- VACUUM FULL and CLUSTER fire no event trigger, nor does REINDEX before PostgreSQL 17. Routers therefore call this function
-- before such a statement, with its words. A statement that names no relation applies to a schema or to the database.
create or replace function synapsedb.check_rebuild(words name[]) returns void language sql security definer
set search_path = pg_catalog, pg_temp as $check$
    select synapsedb.refuse_rebuild(indexrelid) from synapsedb.placement join pg_class t on t.oid = relation
    join pg_namespace n on n.oid = t.relnamespace join pg_index on indrelid = relation join pg_class i on i.oid = indexrelid
    where not indisvalid and not exists (select from pg_stat_progress_create_index where (datname, relid) = (current_database(), indrelid))
        -- A concurrent rebuild skips what an interrupted one has left.
        and not (words @> '{reindex, concurrently}' and i.relname ~ '_cc(new|old)[0-9]*$' and i.relname <> all (words))
        and (words && array[t.relname, i.relname] or case when words[1] = 'reindex' then 'database' = any (words) or words @> array['schema', nspname]
            else not exists (select from pg_class where relname = any (words[2:]) and relkind in ('r', 'p', 'm')) end)
$check$;

-- For a REINDEX that no router has seen, guard() calls this function when the server plans the build of a B-tree. The table's owner
-- cannot see the progress of another role.
create or replace function synapsedb.check_reindex(target regclass) returns void language plpgsql security definer
set search_path = pg_catalog, pg_temp as $check$
begin
    perform pg_stat_clear_snapshot();
    perform synapsedb.refuse_rebuild(indexrelid) from pg_index join pg_class c on c.oid = indexrelid, pg_stat_progress_create_index
    where indrelid = target and not indisvalid and pid = pg_backend_pid()
        and (command = 'REINDEX' or command = 'REINDEX CONCURRENTLY' and relname !~ '_cc(new|old)[0-9]*$');
end
$check$;

-- Follows ALTER TABLE, which can rebuild indexes.
create or replace function synapsedb.check_rebuilt_indexes(tables oid[]) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $check$
begin
    perform synapsedb.refuse_rebuild(indexrelid) from synapsedb.invalid_index n
    join pg_index i on indexrelid = to_regclass(n.name) join synapsedb.placement on relation = indrelid
    where indrelid = any (tables) and indisvalid and synapsedb.is_own_xid(i.xmin);
end
$check$;

-- From the trial until they have built the index, the replicas would vote for rows that violate it. Its own node therefore writes
-- no other shards while the statement runs.
create or replace function synapsedb.check_index_builds(target regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $check$
begin
    perform pg_stat_clear_snapshot() from synapsedb.placement where relation = target and builder is not null;
    if found and exists (select from synapsedb.placement, pg_stat_get_activity(builder) a
        where relation = target and a.state = 'active' and a.query_start = build_start)
    then
        raise exception 'could not write to table % because an index is being built', target
            using errcode = 'serialization_failure', hint = 'Retry the transaction.';
    end if;
end
$check$;

-- Afterwards, each replica refuses to vote until it has the index. Otherwise returns true.
create or replace function synapsedb.check_pending_indexes(target regclass) returns boolean language plpgsql stable
set search_path = pg_catalog, pg_temp as $check$
begin
    if exists (select from synapsedb.pending_ddl, synapsedb.placement
        where relation = target and details ->> 'unique' = 'true' and to_regclass(format('%I.%I', schema_name, table_name)) = target)
    then
        raise exception 'a unique index of table % is being built', target using errcode = 'SY001';
    end if;
    return true;
end
$check$;

revoke all on function synapsedb.run_trial(jsonb), synapsedb.await_trial(jsonb), synapsedb.try_ddl(regclass[], jsonb),
    synapsedb.index_long_rows(regclass, name, name[], text), synapsedb.try_plain_index(),
    synapsedb.warn_of_long_values(regclass, name, name[]), synapsedb.check_rebuilt_indexes(oid[]) from public;

do $trigger$
begin
    if not exists (select from pg_catalog.pg_event_trigger where evtname = 'synapsedb_index_build') then
        -- The name sorts after that of the trigger for the DDL lock.
        create event trigger synapsedb_index_build on ddl_command_start when tag in ('CREATE INDEX')
            execute function synapsedb.start_index_build();
        alter event trigger synapsedb_index_build enable always;
    end if;
    if not exists (select from pg_catalog.pg_trigger
        where tgrelid = 'synapsedb.index_build'::pg_catalog.regclass and tgname = 'try_plain_index')
    then
        create constraint trigger try_plain_index after insert on synapsedb.index_build initially deferred
            for each row execute function synapsedb.try_plain_index();
    end if;
end
$trigger$;
