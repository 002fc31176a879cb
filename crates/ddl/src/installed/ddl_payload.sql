-- Builds the payload of a captured statement, and publishes it with the roles and rows that belong to the statement.

-- The settings that decide what a statement means, the node where it ran, and whether an ordinary role ran it (a superuser has
-- the privileges of the bootstrap role). Its names are resolved when it is created; without a SET clause it can be inlined.
drop function if exists synapsedb.meaning(), synapsedb.meaning(integer);
create or replace function synapsedb.meaning(creator integer, role text) returns json language sql stable
    return pg_catalog.json_build_object(
        'synapsedb.creator', creator::text,
        'synapsedb.ordinary_role', (not pg_catalog.pg_has_role(role::name, 10::oid, 'usage'))::text,
        'synapsedb.server_version', pg_catalog.current_setting('server_version_num'),
        'TimeZone', pg_catalog.current_setting('TimeZone'),
        'DateStyle', pg_catalog.current_setting('DateStyle'),
        'IntervalStyle', pg_catalog.current_setting('IntervalStyle'),
        'default_tablespace', pg_catalog.current_setting('default_tablespace'),
        'default_table_access_method', pg_catalog.current_setting('default_table_access_method'),
        'default_toast_compression', pg_catalog.current_setting('default_toast_compression'),
        'default_text_search_config', pg_catalog.current_setting('default_text_search_config'),
        'standard_conforming_strings', pg_catalog.current_setting('standard_conforming_strings'),
        'bytea_output', pg_catalog.current_setting('bytea_output'),
        'extra_float_digits', pg_catalog.current_setting('extra_float_digits'),
        'array_nulls', pg_catalog.current_setting('array_nulls'),
        'transform_null_equals', pg_catalog.current_setting('transform_null_equals'),
        'backslash_quote', pg_catalog.current_setting('backslash_quote'),
        'timezone_abbreviations', pg_catalog.current_setting('timezone_abbreviations'),
        'lc_monetary', pg_catalog.current_setting('lc_monetary'),
        'lc_numeric', pg_catalog.current_setting('lc_numeric'),
        'lc_time', pg_catalog.current_setting('lc_time'),
        'xmlbinary', pg_catalog.current_setting('xmlbinary'),
        'maintenance_work_mem', pg_catalog.current_setting('maintenance_work_mem'),
        'xmloption', pg_catalog.current_setting('xmloption'));

-- Publishes changed roles, which must reach the other nodes before a statement that names them. Returns this node's ID, which
-- the same query reads.
create or replace function synapsedb.publish_roles_before_ddl(tag text, names_owner boolean) returns integer
language plpgsql set search_path = pg_catalog, pg_temp as $roles$
declare
    this_node integer;
    roles text;
begin
    select n.node, n.roles into this_node, roles from synapsedb.node_and_roles n;
    if names_owner or tag in ('GRANT', 'REVOKE', 'DROP FUNCTION', 'DROP SCHEMA', 'DROP EXTENSION', 'DROP OWNED') then
        perform synapsedb.settle_globals_if_changed(true, false, false);
    elsif current_setting('synapsedb.roles', true) is distinct from roles then
        perform synapsedb.settle_globals_if_changed(true, false, true);
    end if;
    return this_node;
end
$roles$;

-- Collects the results of a statement that other nodes could compute differently, and publishes the computed rows, which
-- `manifest` describes. `logged` is a table that the statement has changed from unlogged to logged.
create or replace function synapsedb.collect_ddl_results(tag text, role text, path text, source text, object oid, changes json,
    out bound text, out logged regclass, out computed jsonb, out afterwards text, out manifest jsonb)
language plpgsql set search_path = pg_catalog, pg_temp as $collect$
begin
    if tag = 'CREATE TABLE' then
        select synapsedb.partition_bound(objid) into bound from pg_event_trigger_ddl_commands() where command_tag = tag;
        perform synapsedb.reject_hashed_oids(objid) from pg_event_trigger_ddl_commands()
            where command_tag = tag and (select partstrat = 'h' from pg_partitioned_table where partrelid = objid);
    elsif tag = 'ALTER TABLE' then
        bound := synapsedb.partition_bound(nullif(current_setting('synapsedb.attached', true), '')::oid);
        if current_setting('synapsedb.logged', true) <> '' then
            logged := synapsedb.newly_logged();
        end if;
    end if;
    if changes is not null then
        if logged is null then
            select * into computed, afterwards from synapsedb.initial_values(tag, changes, source);
        end if;
        if changes::jsonb @> '[{"is_rewritten": true}]' then
            manifest := synapsedb.publish_computed_rows(changes, source, role, path);
        end if;
    elsif tag in ('CREATE MATERIALIZED VIEW', 'REFRESH MATERIALIZED VIEW') then
        manifest := synapsedb.publish_view_rows(object, path);
    end if;
    if tag in ('CREATE TABLE', 'ALTER TABLE', 'CREATE DOMAIN', 'ALTER DOMAIN', 'CREATE INDEX', 'CREATE SCHEMA')
        and (octet_length(source) > 10000 or source ~* 'check|generated|expression|including|index|exclude')
    then
        perform synapsedb.warn_of_unstable_expressions(), synapsedb.warn_of_unverified_functions(logged);
    elsif logged is not null then
        perform synapsedb.warn_of_unverified_functions(logged);
    elsif tag in ('CREATE CAST', 'CREATE EXTENSION', 'ALTER EXTENSION') then
        perform synapsedb.warn_of_string_casts();
    elsif tag = 'CREATE MATERIALIZED VIEW' then
        perform synapsedb.warn_of_unreadable_values(object);
    end if;
    perform synapsedb.warn_of_inexact_columns(tag, changes, logged);
    if manifest is not null then
        perform synapsedb.warn_of_earlier_releases(manifest);
    end if;
end
$collect$;

-- Puts a payload into the stream, between the statements and rows that must precede and follow it. If `is_long` is true, the
-- query string is published once per transaction, however many statements it has.
create or replace function synapsedb.publish_ddl_payload(payload jsonb, tag text, path text, source text, object oid,
    logged regclass, is_long boolean) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $publish$
declare
    seen text;
    is_detach boolean;
    entry bigint;
begin
    if is_long then
        seen := concat_ws(' ', pg_current_xact_id(), extract(epoch from statement_timestamp()));
        if split_part(current_setting('synapsedb.told', true), '#', 1) = seen then
            entry := split_part(current_setting('synapsedb.told'), '#', 2);
            payload := payload - 'query' || jsonb_build_object('query_of', entry);
            is_long := false;
        end if;
    end if;
    if logged is not null then
        -- default_search_path() looks for these triggers, which an unlogged table does not have.
        perform synapsedb.refresh_settings_triggers(array[logged::oid]);
        perform synapsedb.publish_discard(logged, path);
    elsif tag = 'ALTER TABLE' and source ~* 'detach.*(concurrently|finalize)' then
        is_detach := true;
        perform synapsedb.publish_pending_detach(object);
    end if;
    entry := synapsedb.tell_ddl(payload::text);
    if logged is not null then
        perform synapsedb.publish_rows(logged, null, path);
    elsif is_detach then
        perform synapsedb.publish_detach_constraints();
    elsif tag = 'CREATE TABLE' and (octet_length(source) > 100000 or source ~* 'including') then
        perform synapsedb.publish_copied_indexes();
    end if;
    if is_long then
        perform set_config('synapsedb.told', seen || '#' || entry, false);
    end if;
end
$publish$;

-- Publishes a statement: `statement` if it is not null, and otherwise the query string `source`. `fields` has the members of the
-- payload that the caller has determined. Returns true, so that the caller needs no PERFORM.
create or replace function synapsedb.publish_ddl(tag text, role text, path text, source text, statement text, object oid,
    changes json, is_top_level boolean, is_plain boolean, names_owner boolean, fields jsonb) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $publish$
declare
    this_node constant integer := synapsedb.publish_roles_before_ddl(tag, names_owner);
    bound text;
    logged regclass;
    computed jsonb;
    afterwards text;
    manifest jsonb;
    temporary json;
    payload jsonb;
    entry bigint;
    is_examined boolean;
begin
    if is_plain and tag = 'CREATE TABLE' then
        is_examined := synapsedb.warn_of_inexact_columns(tag, null, null);
    end if;
    if is_plain and octet_length(source) <= 1000 then
        entry := synapsedb.tell_ddl(json_build_object('tag', tag, 'query', source, 'ordinal', fields -> 'ordinal', 'whole', false,
            'role', role, 'search_path', path, 'settings', synapsedb.meaning(this_node, role))::text);
        return true;
    elsif not is_plain then
        select * into bound, logged, computed, afterwards, manifest
            from synapsedb.collect_ddl_results(tag, role, path, source, object, changes);
    end if;
    -- Event triggers do not report the objects of GRANT and REVOKE.
    if tag in ('GRANT', 'REVOKE') and pg_my_temp_schema() <> 0 then
        select json_agg(relname) into temporary from pg_class where relnamespace = pg_my_temp_schema();
    end if;
    payload := jsonb_strip_nulls(fields || jsonb_build_object(
        'tag', tag,
        'whole', statement is not null,
        'role', role,
        'search_path', path,
        'settings', synapsedb.meaning(this_node, role),
        'bound', bound,
        'login', case when octet_length(source) > 100000 or source ~* 'session_user' then session_user end,
        'then', afterwards,
        'temporary', temporary)) || jsonb_build_object('query', coalesce(statement, source));
    payload := synapsedb.complete_ddl(payload, object);
    if tag = 'REFRESH MATERIALIZED VIEW' then
        payload := jsonb_set(payload, '{settings, synapsedb.refresh}', to_jsonb(synapsedb.note_refresh(object)));
    elsif tag in ('CREATE EXTENSION', 'ALTER EXTENSION') then
        payload := jsonb_set_lax(payload, '{settings, synapsedb.script_tables}', to_jsonb(synapsedb.script_tables()),
            true, 'return_target');
    elsif not is_plain and payload -> 'whole' = 'false' and synapsedb.may_store_clock(tag, source) then
        payload := synapsedb.with_clock_values(payload);
    end if;
    if computed is not null then
        -- A computed value can be null.
        payload := payload || jsonb_build_object('computed', computed);
    end if;
    if manifest is not null then
        payload := jsonb_set(payload, '{settings, synapsedb.computed_rows}', to_jsonb(manifest::text));
    end if;
    if tag in ('ALTER TABLE', 'ALTER SEQUENCE', 'ALTER DOMAIN', 'CREATE INDEX') then
        payload := jsonb_set_lax(payload, '{settings, synapsedb.local_state}', to_jsonb(synapsedb.local_state()::text),
            true, 'return_target');
    end if;
    perform synapsedb.publish_ddl_payload(payload, tag, path, source, object, logged,
        is_top_level and statement is null and octet_length(source) > 1000);
    if manifest is not null then
        perform synapsedb.publish_legacy_replacement(manifest);
    end if;
    return true;
end
$publish$;

revoke all on function synapsedb.meaning(integer, text), synapsedb.publish_roles_before_ddl(text, boolean),
    synapsedb.collect_ddl_results(text, text, text, text, oid, json),
    synapsedb.publish_ddl_payload(jsonb, text, text, text, oid, regclass, boolean),
    synapsedb.publish_ddl(text, text, text, text, text, oid, json, boolean, boolean, boolean, jsonb) from public;
