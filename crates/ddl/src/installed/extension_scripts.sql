-- Gives the script of an extension the same effect on every node. The other nodes run the script themselves, so its row changes are
-- left out of the stream. A script can be volatile, and can meet other rows there, so every table that it has written follows the
-- statement in full.

-- The running CREATE EXTENSION or ALTER EXTENSION. A script can contain such statements too, which `depth` counts. A parameter could
-- be reset or forged, which would leave the stream paused.
create unlogged table if not exists synapsedb.extension_script (
    xid xid8 primary key,
    depth integer not null,
    -- The rows of relation_activity() before the script.
    activity jsonb not null,
    large_object_writes bigint not null
);

create or replace function synapsedb.written_tuples(relation regclass) returns bigint language sql volatile
    return pg_catalog.pg_stat_get_xact_tuples_inserted(relation) + pg_catalog.pg_stat_get_xact_tuples_updated(relation)
        + pg_catalog.pg_stat_get_xact_tuples_deleted(relation);

create or replace function synapsedb.written_large_object_tuples() returns bigint language sql volatile
    return synapsedb.written_tuples('pg_catalog.pg_largeobject') + synapsedb.written_tuples('pg_catalog.pg_largeobject_metadata');

-- What this session has done to each relation. `writes` also grows with a statement that has found no row to change, because it
-- could find one on another node. A locked relation is listed even if the snapshot does not contain it.
create or replace function synapsedb.relation_activity()
returns table (relation oid, is_locked boolean, file oid, width smallint, writes numeric)
language sql set search_path = pg_catalog, pg_temp set jit = off as $activity$
    select oid, l.oid is not null, pg_relation_filenode(oid), c.relnatts,
        synapsedb.written_tuples(oid) + case when l.is_target then 1 + pg_stat_get_xact_numscans(oid)
            + (select coalesce(sum(pg_stat_get_xact_numscans(indexrelid)), 0) from pg_index where indrelid = l.oid) else 0 end
    from pg_class c full join (
        select relation as oid, bool_or(mode = 'RowExclusiveLock') as is_target from pg_locks
        where pid = pg_backend_pid() and locktype = 'relation' and mode in ('RowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
        group by relation) l using (oid)
    where case when c.oid is null then pg_relation_filenode(oid) is not null
        else oid >= 16384 and c.relkind in ('r', 'm') and c.relpersistence = 'p'
            and c.relnamespace not in (select n.oid from pg_namespace n where nspname in ('synapsedb', 'pglogical')) end
$activity$;

-- Whether the value of a new column in the existing rows is the literal of its default. A date or time literal can read the clock.
create or replace function synapsedb.has_literal_value(relation oid, number smallint) returns boolean
language sql set search_path = pg_catalog, pg_temp as $literal$
    select exists (select from pg_attribute join pg_attrdef on (adrelid, adnum) = (attrelid, attnum) join pg_type t on t.oid = atttypid,
            pg_get_expr(adbin, adrelid) literal, array_to_string(attmissingval, '') stored
        where (attrelid, attnum) = (relation, number) and typcategory in ('B', 'E', 'N', 'S', 'T', 'U')
            and synapsedb.has_only_immutable_calls(adbin::text)
            and (literal = stored or (literal, stored) in (('true', 't'), ('false', 'f')) or starts_with(literal, quote_literal(stored) || '::')))
$literal$;

-- The relations that this session has written, rewritten or given a computed column since `activity` was recorded.
create or replace function synapsedb.relations_written_since(activity jsonb) returns oid[]
language sql set search_path = pg_catalog, pg_temp set jit = off as $written$
    select array(select relation from synapsedb.relation_activity() a
        left join jsonb_to_recordset(activity) b (relation oid, file oid, width smallint, writes numeric) using (relation)
        where a.is_locked and (a.writes <> coalesce(b.writes, 0) or a.file <> b.file
            -- SET LOGGED.
            or b.file is null and pg_relation_size(relation) > 0
            or exists (select from pg_attribute where attrelid = relation and attnum > b.width and atthasmissing
                and not synapsedb.has_literal_value(attrelid, attnum)))
        order by relation)
$written$;

-- Makes the rows that this transaction sees in the tables complete, and keeps them so until it ends.
create or replace function synapsedb.exclude_writers(tag text, tables oid[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $exclude$
declare
    refused regclass := (select relation from synapsedb.placement where relation::oid = any (tables) and nodes <> '{}' limit 1);
begin
    if refused is not null then
        raise exception 'cannot replicate % because its script writes to partially stored table %', tag, refused
            using errcode = 'feature_not_supported', detail = 'The statement was rolled back.',
                hint = 'Store the table on all nodes, then run the statement again.';
    elsif current_setting('transaction_isolation') in ('repeatable read', 'serializable') then
        refused := (select t from unnest(tables) t where not synapsedb.is_new_table(t) limit 1);
    end if;
    if refused is not null then
        raise exception 'cannot replicate % at this isolation level because its script writes to table %', tag, refused
            using errcode = 'feature_not_supported',
                detail = 'The snapshot of the transaction may lack rows of the table. The statement was rolled back.',
                hint = 'Run the statement in a READ COMMITTED transaction.';
    end if;
    -- A lock would block the rows that are still arriving, but the agent drains a table for an unprivileged role only if it is locked.
    perform synapsedb.await_local_writers(tables) where current_setting('is_superuser') = 'off';
    perform synapsedb.drain(tables, null, true) where synapsedb.coordinates_ddl();
    perform synapsedb.await_local_writers(tables);
end
$exclude$;

-- A statement that fails on a node that has quarantined the running statement. Its retry would change the received rows again.
create or replace function synapsedb.extension_precondition() returns text language sql set search_path = pg_catalog, pg_temp as $sql$
    select format('do %L', format('begin %s end', string_agg(format(
        'if not exists (select from pg_extension where extname = %L and extversion = %L) then
            raise object_not_in_prerequisite_state using message = %L, hint = %L; end if;', extname, extversion,
        format('version %s of extension "%s" is not installed on this node', extversion, extname),
        'Retry the earlier quarantined statements first.'), ' ')))
    from pg_extension e where (e.tableoid, e.oid) in (select classid, objid from pg_event_trigger_ddl_commands())
$sql$;

create or replace function synapsedb.begin_script() returns void
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $begin$
begin
    update synapsedb.extension_script set depth = depth + 1 where xid = pg_current_xact_id_if_assigned();
    if not found then
        perform set_config('track_counts', 'on', true);
        insert into synapsedb.extension_script
            select pg_current_xact_id(), 1, coalesce(jsonb_agg(a), '[]'), synapsedb.written_large_object_tuples()
            from synapsedb.relation_activity() a;
        perform synapsedb.control_stream('pause');
    end if;
end
$begin$;

-- Fires immediately after the statement has been captured.
create or replace function synapsedb.client_end_script() returns event_trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $end$
declare
    script synapsedb.extension_script;
    written oid[];
begin
    update synapsedb.extension_script set depth = depth - 1 where xid = pg_current_xact_id_if_assigned() returning * into script;
    if not found or script.depth > 0 then
        return;
    elsif not synapsedb.captures_ddl() then
        raise exception 'cannot replicate % because its script has changed session_replication_role', tg_tag
            using errcode = 'feature_not_supported', detail = 'The statement was rolled back.',
                hint = 'Run the statement at an endpoint.';
    elsif synapsedb.written_large_object_tuples() <> script.large_object_writes and synapsedb.replicates_large_objects() then
        raise exception 'cannot replicate % because its script writes to large objects', tg_tag
            using errcode = 'feature_not_supported', detail = 'The statement was rolled back.',
                hint = 'Write the large objects outside the script.';
    end if;
    delete from synapsedb.extension_script where xid = script.xid;
    perform synapsedb.control_stream('resume');
    written := synapsedb.relations_written_since(script.activity);
    if written <> '{}' then
        perform synapsedb.exclude_writers(tg_tag, written);
        perform synapsedb.publish_replacement(oid, synapsedb.extension_precondition())
            from pg_class where oid = any (written) and relkind = 'r';
        perform synapsedb.publish_refresh(oid, synapsedb.extension_precondition()) from pg_class where oid = any (written) and relkind = 'm';
    end if;
end
$end$;

-- The statement's setting synapsedb.script_tables.
create or replace function synapsedb.script_tables() returns text
language sql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $tables$
    select nullif(synapsedb.relations_written_since(activity), '{}')::regclass[]::text from synapsedb.extension_script
    where xid = pg_current_xact_id()
$tables$;

-- Runs on the other nodes, where triggers and referential actions do not fire. If the script violates a constraint without them, it
-- is repeated with the triggers of the tables that are replaced afterwards. A deferred trigger would fire after that.
create or replace function synapsedb.run_script(role text, path text, statement text, settings jsonb) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $run$
declare
    prepared constant bigint := synapsedb.protocol_statements();
    triggers oid[];
begin
    perform synapsedb.run_with_settings(role, path, statement, settings);
exception when integrity_constraint_violation then
    triggers := array(select t.oid from unnest((settings ->> 'synapsedb.script_tables')::text[]) name
        join pg_trigger t on tgrelid = to_regclass(name) join pg_proc p on p.oid = tgfoid
        where tgenabled = 'O' and not tgdeferrable and pronamespace <> 'synapsedb'::regnamespace);
    if triggers = '{}' or synapsedb.protocol_statements() <> prepared then
        raise;
    end if;
    perform synapsedb.update_trigger(oid, mode => 'A'), synapsedb.invalidate_table(tgrelid)
        from pg_trigger where oid = any (triggers);
    perform synapsedb.run_with_settings(role, path, statement, settings);
    perform synapsedb.update_trigger(oid, mode => 'O'), synapsedb.invalidate_table(tgrelid)
        from pg_trigger where oid = any (triggers) and tgenabled = 'A';
end
$run$;

revoke all on function synapsedb.script_tables(), synapsedb.run_script(text, text, text, jsonb), synapsedb.has_literal_value(oid, smallint),
    synapsedb.relation_activity(), synapsedb.relations_written_since(jsonb), synapsedb.exclude_writers(text, oid[]),
    synapsedb.extension_precondition(), synapsedb.begin_script(), synapsedb.client_end_script() from public;
