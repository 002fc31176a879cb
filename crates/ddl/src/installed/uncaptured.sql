-- EXPLAIN ANALYZE creates tables and materialized views without firing an event trigger. The agent finds them in the catalogs, and
-- so does every DDL statement before it runs. Their definition and rows are then replicated, and the other nodes drop the rows that
-- they have quarantined in the meantime.
--
-- A logged table is recognized by having neither a primary key nor the replica identity that identify_table() would have set.
-- Unlogged tables and materialized views are recognized by not being listed in captured_relation.
do $table$
begin
    if pg_catalog.to_regclass('synapsedb.captured_relation') is null then
        create table synapsedb.captured_relation (relation oid primary key);
        insert into synapsedb.captured_relation
            select oid from pg_catalog.pg_class where relkind = 'm' or relkind = 'r' and relpersistence = 'u';
    end if;
end
$table$;

-- The tables that adopt_relation() has created and whose rows are still arriving.
create table if not exists synapsedb.adopted_relation (name text primary key);

-- Empty until the node has begun to replicate: earlier tables are left to adopt_existing.sql.
call synapsedb.ensure_view('synapsedb.uncaptured_relation', $query$
    select c.oid as relation from pg_catalog.pg_class c
    where c.oid >= 16384 and c.relkind in ('r', 'm') and c.relpersistence <> 't' and not c.relispartition
        and c.relreplident = 'd' and not c.relhasindex and c.relnamespace <> 'synapsedb'::pg_catalog.regnamespace
        and (c.relkind = 'r' and c.relpersistence = 'p'
            or not exists (select from synapsedb.captured_relation k where k.relation = c.oid))
        and exists (select from synapsedb.probe)
$query$);

-- Runs on the other nodes. A table that has lost its primary key through DROP ... CASCADE exists there already, and keeps its rows.
create or replace function synapsedb.adopt_relation(quoted text, owner regrole, path text, definition text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $adopt$
begin
    if to_regclass(quoted) is not null then
        return;
    end if;
    perform from synapsedb.as_role(owner, path, definition, null) as r (n bigint);
    perform synapsedb.finish_owner_code();
    delete from synapsedb.quarantine where array[schema_name, table_name] = parse_ident(quoted);
    insert into synapsedb.adopted_relation values (quoted) on conflict do nothing;
end
$adopt$;

create or replace function synapsedb.described_view(relation regclass) returns text
language sql stable set search_path = pg_catalog, pg_temp as $described$
    select 'CREATE MATERIALIZED VIEW ' || c.oid::regclass || ' USING ' || quote_ident(am.amname)
        || coalesce(' WITH (' || array_to_string(c.reloptions, ', ') || ')', '')
        || coalesce(' TABLESPACE ' || quote_ident(ts.spcname), '')
        || ' AS ' || rtrim(pg_get_viewdef(c.oid), ';') || case when c.relispopulated then '' else ' WITH NO DATA' end
    from pg_class c join pg_am am on am.oid = c.relam left join pg_tablespace ts on ts.oid = c.reltablespace
    where c.oid = relation
$described$;

-- The other nodes set the replica identity themselves.
create or replace function synapsedb.identify_locally(relation oid) returns void language plpgsql
set search_path = pg_catalog, pg_temp set session_replication_role = replica set client_min_messages = warning as $identify$
begin
    perform synapsedb.identify_table(relation);
end
$identify$;

create or replace function synapsedb.capture_relation(relation regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp set datestyle = iso set intervalstyle = postgres set extra_float_digits = 3
set lc_monetary = 'C' set standard_conforming_strings = on as $capture$
declare
    c record;
begin
    select relkind, relpersistence, relowner, xmin into c from pg_class where oid = relation;
    if not found then
        return;
    end if;
    if current_setting('transaction_isolation') <> 'read committed'
        and not synapsedb.is_own_xid(c.xmin)
    then
        -- The snapshot may lack rows that other sessions have inserted.
        raise exception 'could not run DDL because relation % has not been replicated yet', relation
            using errcode = 'serialization_failure', hint = 'Retry the transaction in a few seconds.';
    end if;
    -- Two sessions must not both capture the relation. Nothing can lock a materialized view, but the insert waits.
    if c.relkind = 'r' and c.relpersistence = 'p' then
        execute format('lock table only %s in access exclusive mode', relation);
        perform from synapsedb.uncaptured_relation u where u.relation = capture_relation.relation;
    else
        insert into synapsedb.captured_relation values (relation) on conflict do nothing;
    end if;
    if not found then
        return;
    end if;
    perform synapsedb.tell_globals(), synapsedb.note_owner('pg_class'::regclass, relation);
    perform synapsedb.tell_statement(case c.relkind when 'm' then 'CREATE MATERIALIZED VIEW' else 'CREATE TABLE' end,
        format('select synapsedb.adopt_relation(%L, %L, %L, %L)', relation, c.relowner::regrole,
            synapsedb.table_search_path(relation),
            case c.relkind when 'm' then synapsedb.described_view(relation) else synapsedb.described(relation, true) end),
        current_user);
    if c.relkind = 'r' and c.relpersistence = 'p' then
        perform synapsedb.publish_rows(relation, format('exists (select from synapsedb.adopted_relation where name = %L)', relation));
        perform synapsedb.identify_locally(relation);
    elsif c.relkind = 'm' then
        perform synapsedb.publish_refresh(relation, 'select');
    end if;
    perform synapsedb.tell_statement('ALTER TABLE', format('delete from synapsedb.adopted_relation where name = %L', relation),
        current_user);
end
$capture$;

-- The agent's periodic check.
create or replace function synapsedb.capture_relations() returns void language plpgsql set search_path = pg_catalog, pg_temp as $all$
begin
    perform synapsedb.capture_relation(relation) from (select relation from synapsedb.uncaptured_relation order by 1) ordered;
    delete from synapsedb.captured_relation k where not exists (select from pg_class where oid = k.relation);
end
$all$;

-- Checks the relations that have been created since this session's last check.
create or replace function synapsedb.capture_new_relations() returns boolean language plpgsql
set search_path = pg_catalog, pg_temp set enable_seqscan = off set plan_cache_mode = force_generic_plan
set jit = off as $new$
declare
    checked constant oid := coalesce(nullif(current_setting('synapsedb.checked_oid', true), ''), '16383');
    newest oid;
    has_candidates boolean;
    noted text;
begin
    select max(oid), bool_or(relkind in ('r', 'm') and relreplident = 'd' and not relhasindex and relpersistence <> 't')
        into newest, has_candidates from pg_class where oid > checked;
    if has_candidates then
        perform synapsedb.capture_relation(relation)
            from (select relation from synapsedb.uncaptured_relation where relation > checked order by 1) ordered;
    end if;
    noted := set_config('synapsedb.checked_oid', coalesce(newest, checked)::text, false);
    return has_candidates;
end
$new$;

-- Before a statement runs, replicates the relations and repaired indexes that it may refer to.
--
-- synapsedb.ddl_depth has one character for each statement in progress. A nested statement checks nothing, because the
-- enclosing statement's table is not captured yet either.
create or replace function synapsedb.client_begin_statement() returns event_trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $begin$
declare
    depth constant text := coalesce(current_setting('synapsedb.ddl_depth', true), '');
    noted text;
begin
    if not synapsedb.captures_ddl() then
        return;
    end if;
    noted := set_config('synapsedb.ddl_depth', depth || '+', true);
    if tg_tag in ('GRANT', 'REVOKE', 'ALTER DEFAULT PRIVILEGES', 'DROP OWNED') then
        perform synapsedb.begin_privilege_change(tg_tag);
    end if;
    if depth = '' and coalesce(current_setting('synapsedb.first_ddl_us', true), '') = '' then
        noted := set_config('synapsedb.statement_us', synapsedb.visible_until_us()::text, true);
    end if;
    if tg_tag in ('CREATE EXTENSION', 'ALTER EXTENSION') then
        perform synapsedb.capture_new_relations() where depth = '';
        perform synapsedb.begin_script();
        return;
    end if;
    -- DROP INDEX CONCURRENTLY must be the first to write in its transaction.
    if depth <> '' or tg_tag = 'DROP INDEX' then
        return;
    end if;
    -- A migration has thousands of these, and they refer to no table without an index.
    if tg_tag = 'CREATE TABLE' and octet_length(current_query()) < 10000 then
        noted := lower(current_query());
        if starts_with(noted, 'create table') and strpos(noted, 'like') + strpos(noted, 'inherits') = 0 then
            return;
        end if;
    end if;
    noted := synapsedb.capture_new_relations();
    if tg_tag in ('ALTER TABLE', 'ALTER INDEX', 'COMMENT') then
        perform synapsedb.tell_repaired_indexes();
        if tg_tag = 'ALTER TABLE' and octet_length(current_query()) < 100000
            and lower(current_query() collate "C") like '%detach%concurrently%'
        then
            perform synapsedb.watch_detach();
        end if;
    elsif tg_tag = 'CREATE INDEX' and octet_length(current_query()) < 100000
        and strpos(lower(current_query() collate "C"), 'concurrently') > 0 then
        insert into synapsedb.index_build default values;
    end if;
end
$begin$;

create or replace function synapsedb.client_end_statement() returns event_trigger
language plpgsql set search_path = pg_catalog, pg_temp as $end$
declare
    noted text;
begin
    if not synapsedb.captures_ddl() then
        return;
    end if;
    noted := set_config('synapsedb.ddl_depth', substr(current_setting('synapsedb.ddl_depth', true), 2), true);
end
$end$;

-- identify_table() notes unlogged tables too, but not after a fallback to an earlier release, whose agent replaces it.
create or replace function synapsedb.note_captured() returns event_trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $note$
declare
    gate constant bigint := pg_sequence_last_value('synapsedb.ddl_gate'::regclass);
begin
    -- Only an agent of this release opens the gate.
    if tg_tag = 'CREATE TABLE' and synapsedb.open_epoch(gate) is not null then
        return;
    end if;
    insert into synapsedb.captured_relation
        select objid from pg_event_trigger_ddl_commands()
        where object_type = 'materialized view'
            or object_type = 'table' and (select relpersistence from pg_class where oid = objid) = 'u'
        on conflict do nothing;
end
$note$;

revoke all on function synapsedb.adopt_relation(text, regrole, text, text), synapsedb.described_view(regclass),
    synapsedb.identify_locally(oid), synapsedb.capture_relation(regclass), synapsedb.capture_relations(),
    synapsedb.capture_new_relations() from public;

do $triggers$
begin
    if not exists (select from pg_catalog.pg_event_trigger where evtname = 'synapsedb_watch_start') then
        -- Triggers fire in the order of their names, and the second must follow synapsedb_upkeep.
        create event trigger synapsedb_watch_start on ddl_command_start execute function synapsedb.client_begin_statement();
        create event trigger synapsedb_watch_end on ddl_command_end execute function synapsedb.client_end_statement();
        create event trigger synapsedb_note_captured on ddl_command_end
            when tag in ('CREATE MATERIALIZED VIEW', 'CREATE TABLE', 'CREATE TABLE AS', 'SELECT INTO')
            execute function synapsedb.note_captured();
        alter event trigger synapsedb_note_captured enable always;
    end if;
end
$triggers$;
