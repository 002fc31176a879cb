-- Reads the shards that this node lacks. A query runs here and as a branch on other nodes, which the backend reaches through its
-- agent. A ticket names the agent's socket for one backend. In a query, `synapsedb_1`, `synapsedb_2` and so on stand for its tables.

-- A transaction that has written a partially stored table locks this while it commits. Readers lock it while they take snapshots.
create unlogged table if not exists synapsedb.commit_gate ();

-- Creates what a read-only transaction cannot. Unlike postgres_fdw, dblink does not prevent PREPARE TRANSACTION.
create or replace function synapsedb.prepare_branches(target regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp set session_replication_role = replica as $prepare$
begin
    if to_regproc('pg_synapsedb.dblink') is null then
        create function pg_synapsedb.dblink(text, text) returns setof record language c strict as '$libdir/dblink', 'dblink_record';
        revoke all on function pg_synapsedb.dblink(text, text) from public;
    end if;
    perform synapsedb.owner_function(synapsedb.role_for(array[target], true));
end
$prepare$;

drop function if exists synapsedb.call_agent(uuid, bigint, jsonb), synapsedb.branch_context(regclass[], text, boolean),
    synapsedb.start_branches(uuid, bigint, regclass[], text, text), synapsedb.branch_rows(uuid);

-- Adds to the rows that the statement has received from other nodes, and enforces their limit.
create or replace function synapsedb.count_fetched(fetched bigint) returns void language plpgsql stable
set search_path = pg_catalog, pg_temp as $count$
declare
    permit constant jsonb := nullif(current_setting('synapsedb.permit', true), '');
    own constant bigint := nullif(current_setting('synapsedb.fetch_rows_max', true), '');
    rows_max constant bigint := nullif(coalesce(own, (permit ->> 'rows_max')::bigint), 0);
    before constant bigint := coalesce(nullif(current_setting('synapsedb.fetched_rows', true), ''), '0');
    message constant text := format('the statement fetches more than %s rows from other nodes', rows_max);
    hint constant text := 'Compare the shard key or other columns with constants, or work in batches with ORDER BY and LIMIT. '
        'SET synapsedb.fetch_rows_max changes the limit, and 0 removes it.';
begin
    perform set_config('synapsedb.fetched_rows', (before + fetched)::text, true);
    if (before + fetched > rows_max and permit ? 'rows_max') is not true or current_setting('application_name') = 'pg_dump' then
        return;
    elsif own is not null or (permit -> 'rejects_excess')::boolean then
        raise program_limit_exceeded using message = message, detail = 'Nothing was changed.', hint = hint;
    elsif before <= rows_max then
        raise warning using message = message, hint = hint;
    end if;
end
$count$;

-- Has the agent start a branch for `shards`, or without `branch`, return the rows. Privileges are checked at the start, so the agent
-- returns them only to the same `reader`.
create or replace function synapsedb.call_agent(ticket uuid, reader text, shards bigint, branch jsonb) returns setof text language plpgsql stable
set search_path = pg_catalog, pg_temp as $call$
declare
    value text;
    fetched bigint;
begin
    if ticket is null then
        raise exception 'the statement needs rows that this node does not store' using errcode = 'feature_not_supported',
            hint = 'Run it at the write endpoint, and outside of routines.';
    elsif current_setting('transaction_isolation') = 'serializable' then
        raise exception 'a serializable transaction cannot use shards that its node does not store'
            using errcode = 'feature_not_supported', hint = 'Use REPEATABLE READ.';
    end if;
    loop
        fetched := 0;
        for value in select * from pg_synapsedb.dblink(
            format('host=@synapsedb-%s,/proc/self/cwd/pg_stat_tmp/synapsedb-%1$s port=1 user=backend', ticket),
            jsonb_build_object('reader', reader, 'shards', shards, 'branch', branch::text, 'pid', pg_backend_pid(),
                'is_repeatable', current_setting('transaction_isolation') = 'repeatable read')::text) as r (value text)
        loop
            continue when value = '';
            fetched := fetched + 1;
            return next value;
        end loop;
        exit when not found;
        perform synapsedb.count_fetched(fetched);
    end loop;
exception when sqlclient_unable_to_establish_sqlconnection then
    raise exception 'could not read the shards of other nodes: the server cannot reach its agent' using errcode = 'serialization_failure',
        hint = 'Retry the transaction. The agent of an attached server must run on the same host; in another container it needs operations.data_dir.';
end
$call$;

-- The definitions that a branch must see like its caller, although it cannot see the caller's uncommitted DDL.
create or replace function synapsedb.branch_signature(tables regclass[]) returns text language sql stable
set search_path = pg_catalog, pg_temp set quote_all_identifiers = off as $signature$
    select string_agg(concat_ws(' ', attname, format_type(atttypid, atttypmod), attcollation::regcollation, relrowsecurity,
        relforcerowsecurity), ',' order by n, attnum)
    from unnest(tables) with ordinality u (relation, n) join pg_class c on c.oid = relation join pg_attribute a on attrelid = relation
    where attnum > 0 and (not attisdropped or synapsedb.is_own_xid(a.xmin))
$signature$;

-- The role and the settings with which a branch runs.
create or replace function synapsedb.branch_context(caller name, tables regclass[], path text, has_policies boolean) returns jsonb
language plpgsql stable set search_path = pg_catalog, pg_temp as $context$
declare
    names text[] := '{timezone, datestyle, intervalstyle, lc_monetary, row_security, work_mem, array_nulls, transform_null_equals,
        default_text_search_config, enable_seqscan, enable_indexscan, hnsw.ef_search, hnsw.iterative_scan, hnsw.max_scan_tuples,
        ivfflat.probes, ivfflat.iterative_scan, pg_trgm.similarity_threshold, pg_trgm.word_similarity_threshold,
        pg_trgm.strict_word_similarity_threshold}';
    of_policies text[];
begin
    if has_policies and exists (select from pg_class c, pg_roles r where c.oid = any (tables) and relrowsecurity and rolname = caller
        and not (rolsuper or rolbypassrls) and (relforcerowsecurity or not pg_has_role(caller, relowner, 'usage')))
    then
        of_policies := synapsedb.policy_settings(tables);
        names := names || of_policies;
    end if;
    return jsonb_build_object('role', caller, 'path', path, 'tables', tables::text[], 'formats', synapsedb.row_formats(tables),
        'signature', case when current_setting('synapsedb.ddl_epoch', true) not in ('', 'none') then synapsedb.branch_signature(tables) end,
        'undefined', array(select name from unnest(of_policies) name where current_setting(name, true) is null),
        'settings', (select jsonb_strip_nulls(jsonb_object_agg(name, current_setting(name, true))) from unnest(names) name));
end
$context$;

-- The WITH clause that restricts the tables to `shards`. Rows with one of `keys` count on the calling node, and not on the others.
create or replace function synapsedb.branch_tables(tables regclass[], shards bigint, keys text[], is_local boolean) returns text
language plpgsql stable set search_path = pg_catalog, pg_temp as $tables$
begin
    return 'with ' || string_agg(format('synapsedb_%s as not materialized (select * from %s t where %s %s) ', n, relation,
        -- An earlier release accepted partitioned tables, whose rows stay on all nodes.
        case when (l.stored | l.incoming | l.leaving) & ~shards = 0 and pg_partition_root(relation) is null
                and not exists (select from synapsedb.borrowed_row b where (b.xid, b.relation) = (pg_current_xact_id_if_assigned(), u.relation))
            then 'true' else synapsedb.in_shards(s.shard, shards) end,
        case when keys <> '{}' then format(case when is_local then 'or %s = any (%L)' else 'and %s <> all (%L)' end, s.key_text, keys) end), ', ')
    from unnest(tables) with ordinality u (relation, n), synapsedb.local_shards(relation) l, synapsedb.row_sql(relation, 't') s;
end
$tables$;

-- Starts a query of one text column on the nodes that store the rest of `shards`. Returns the WITH clause for the local part.
create or replace function synapsedb.start_branches(ticket uuid, reader uuid, shards bigint, tables regclass[], query text, path text)
returns text language plpgsql stable set search_path = pg_catalog, pg_temp as $invoker$
begin
    return synapsedb.start_branches_as(current_user, ticket, reader, shards, tables, query, path) as verified;
end
$invoker$;

create or replace function synapsedb.start_branches_as(claimed name, ticket uuid, reader uuid, shards bigint, tables regclass[],
    query text, path text) returns text
language plpgsql stable security definer set search_path = pg_catalog, pg_temp as $start$
declare
    caller constant name := synapsedb.verified_caller(claimed);
    branch constant jsonb := synapsedb.branch_context(caller, tables, path, true);
    stored constant bigint[] := array(select distinct synapsedb.complete_shards(t) from unnest(tables) t);
    -- A copy that the transaction has not written can be out of date.
    keys constant text[] := array(select key from synapsedb.borrowed_row
        where xid = pg_current_xact_id_if_assigned() and relation = any (tables) and is_written);
    denied constant regclass := (select min(t) from unnest(tables) t where not has_table_privilege(caller, t, 'select'));
begin
    if denied is not null or caller is null then
        raise exception 'permission denied for table %', coalesce(denied, tables[1]) using errcode = 'insufficient_privilege';
    elsif cardinality(stored) > 1 or cardinality(tables) > 1 and keys <> '{}' then
        raise exception 'the placement of tables % has changed', tables using errcode = 'serialization_failure';
    end if;
    perform from synapsedb.call_agent(ticket, reader::text, shards & ~stored[1], branch || jsonb_build_object('query', query, 'keys', keys));
    return synapsedb.branch_tables(tables, stored[1], keys, true);
end
$start$;

create or replace function synapsedb.branch_rows(ticket uuid, reader uuid) returns setof text language sql stable strict security definer
set search_path = pg_catalog, pg_temp as $rows$
    select * from synapsedb.call_agent(ticket, reader::text, 0, null)
$rows$;

-- The results of a query of one text column on all parts of its tables.
create or replace function synapsedb.gather_shards(ticket uuid, shards bigint, tables regclass[], query text) returns setof text
language plpgsql stable set datestyle = iso set extra_float_digits = 3 set array_nulls = on as $gather$
declare
    reader constant uuid := pg_catalog.gen_random_uuid();
begin
    return query execute synapsedb.start_branches(ticket, reader, shards, tables, query, current_setting('search_path')) || query;
    return query select * from synapsedb.branch_rows(ticket, reader);
end
$gather$;

-- All rows `t` of the table of `example` that satisfy the condition. ORDER BY and LIMIT can follow it, and apply to each node.
create or replace function synapsedb.scan_shards(example anyelement, ticket uuid, shards bigint, condition text) returns setof anyelement
language plpgsql stable rows 100000 set datestyle = iso set array_nulls = on set xmloption = content as $scan$
declare
    tables constant regclass[] := array(select typrelid from pg_catalog.pg_type where oid = pg_typeof(example));
    source constant text := ' from synapsedb_1 t where ' || condition;
    reader constant uuid := pg_catalog.gen_random_uuid();
begin
    return query execute synapsedb.start_branches(ticket, reader, shards, tables, 'select row(t.*)::text' || source,
        current_setting('search_path')) || 'select *' || source;
    return query execute format('select (r).* from (select b::%s as r from synapsedb.branch_rows($1, $2) b offset 0) parsed', pg_typeof(example))
        using ticket, reader;
end
$scan$;

-- The same for a condition that can fail on a row that the statement excludes by other means. The rows of `fallback` are then
-- returned, and the statement evaluates the condition. If they exceed the fetch limit, the first error is raised.
create or replace function synapsedb.scan_shards(example anyelement, ticket uuid, shards bigint, condition text, fallback text)
returns setof anyelement language plpgsql stable rows 100000 as $scan$
declare
    scan constant text := pg_catalog.format('select * from synapsedb.scan_shards(null::%s, $1, $2, $3)', pg_catalog.pg_typeof(example));
begin
    return query execute scan using ticket, shards, condition;
exception when data_exception then
    begin
        return query execute scan using ticket, shards, fallback;
        return;
    exception when program_limit_exceeded then
    end;
    raise;
end
$scan$;

-- Runs a branch in a transaction of the agent, which rolls it back. For a branch without a query, see lend_rows().
create or replace function synapsedb.run_branch(branch jsonb, shards bigint) returns setof text language plpgsql
set search_path = pg_catalog, pg_temp as $run$
declare
    tables constant regclass[] := array(select jsonb_array_elements_text(branch -> 'tables')::regclass);
    role constant oid := quote_ident(branch ->> 'role')::regrole;
    keys constant text[] := array(select jsonb_array_elements_text(branch -> 'keys'));
    sources text;
begin
    perform synapsedb.check_row_formats(tables, branch -> 'formats');
    if exists (select from unnest(tables) t where shards & ~(synapsedb.local_shards(t)).stored <> 0) then
        raise exception 'shards of table % have moved', tables[1] using errcode = 'serialization_failure';
    elsif exists (select from jsonb_array_elements_text(branch -> 'undefined') name where current_setting(name, true) is not null) then
        -- A setting cannot be removed from a session, so the agent opens another one.
        raise exception 'a setting that the policies of table % read is defined on only some nodes', tables[1] using errcode = 'SY0B1';
    elsif branch ->> 'signature' is not null and branch ->> 'signature' <> synapsedb.branch_signature(tables) then
        raise exception 'cannot read the shards of other nodes until the changes of the columns of table % are committed', tables[1]
            using errcode = 'feature_not_supported', hint = 'Commit the DDL first, and fill the columns in another transaction.';
    elsif branch ? 'export' then
        return query select * from synapsedb.export_rows(tables[1], shards, branch -> 'export');
        return;
    end if;
    perform from synapsedb.call_as(role, null,
        format('select set_config(key, value, true) from jsonb_each_text(%L)', branch -> 'settings'), null) as r (n bigint);
    if not branch ? 'query' then
        return query select * from synapsedb.lend_rows(tables[1], shards, branch);
        return;
    end if;
    sources := synapsedb.branch_tables(tables, shards, keys, false);
    if keys <> '{}' then
        begin
            return query select * from synapsedb.call_as(role, branch ->> 'path', sources || (branch ->> 'query'), 'value text') as r (value text);
            return;
        exception when data_exception then
            -- The cause can be a row that the caller has changed. OFFSET removes these rows first, but prevents index scans.
            sources := regexp_replace(sources, '[)] $', ' offset 0) ');
        end;
    end if;
    return query select * from synapsedb.call_as(role, branch ->> 'path', sources || (branch ->> 'query'), 'value text') as r (value text);
end
$run$;

-- A value as SQL.
create or replace function synapsedb.literal(value anyelement) returns text language plpgsql stable
set search_path = pg_catalog, pg_temp set datestyle = iso set extra_float_digits = 3 as $literal$
begin
    return format('(%L::%s)', value, format_type(pg_typeof(value), -1));
end
$literal$;

-- A value in the type of `example`.
create or replace function synapsedb.cast_like(value anycompatible, example anyelement) returns anyelement language plpgsql stable
set array_nulls = on set xmloption = content as $cast$
begin
    -- Unlike RETURN, an assignment also converts text to a composite type.
    example := value;
    return example;
end
$cast$;

-- One of the values of a group, for types that GROUP BY cannot compare.
create or replace function synapsedb.first_argument(anyelement, anyelement) returns anyelement language sql immutable strict as 'select $1';
create or replace aggregate synapsedb.any_value(anyelement) (sfunc = synapsedb.first_argument, stype = anyelement);

revoke all on function synapsedb.prepare_branches(regclass), synapsedb.call_agent(uuid, text, bigint, jsonb), synapsedb.run_branch(jsonb, bigint)
    from public;
