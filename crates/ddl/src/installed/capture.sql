-- Captures each DDL statement and the settings that determine its meaning. Three event triggers take part:
-- client_note_start before certain statements, client_note_drop when objects are dropped, and client_capture_ddl at the
-- end of every statement. They keep their state in synapsedb.* parameters, which a rollback restores.
--
-- This code runs for every statement of a migration. PL/pgSQL evaluates a simple assignment without the executor;
-- PERFORM or a subquery costs ten times as much. Likewise, even an empty trigger costs ten times as much as a function
-- call.

-- The statements of an extension's script are not captured, because the other nodes repeat CREATE EXTENSION. Changes
-- that fire no event trigger are published before a query fills its new table, and before DROP OWNED selects objects by
-- owner.
create or replace function synapsedb.client_note_start() returns event_trigger language plpgsql
set search_path = pg_catalog, pg_temp as $start$
begin
    if not synapsedb.captures_ddl() then
        return;
    end if;
    if tg_tag in ('CREATE EXTENSION', 'ALTER EXTENSION') then
        -- One character per level: a script can itself contain ALTER EXTENSION.
        perform pg_catalog.set_config('synapsedb.in_extension',
            pg_catalog.concat(pg_catalog.current_setting('synapsedb.in_extension', true), '+'), false);
    elsif pg_catalog.current_setting('synapsedb.in_extension', true) <> '' then
        return;
    elsif tg_tag in ('CREATE TABLE AS', 'SELECT INTO') then
        perform synapsedb.tell_globals();
    end if;
    if tg_tag = 'DROP OWNED' then
        perform synapsedb.tell_given();
    end if;
end
$start$;

-- The setting for the note of the running DROP. A user's event trigger can run another DROP before it is captured.
create or replace function synapsedb.drop_note() returns text language sql stable
    return pg_catalog.concat('synapsedb.dropped',
        nullif(pg_catalog.length(pg_catalog.substr(pg_catalog.current_setting('synapsedb.ddl_depth', true), 2)), 0));

-- Records which objects a DROP has removed. A statement that drops only temporary or internal objects stays local. If
-- it drops both temporary and permanent objects, the permanent ones are published by name.
create or replace function synapsedb.client_note_drop() returns event_trigger language plpgsql
set search_path = pg_catalog, pg_temp as $note$
declare
    dropped record;
begin
    if not synapsedb.captures_ddl() then
        perform synapsedb.warn_of_local_ddl(tg_event, tg_tag);
        return;
    end if;
    if tg_tag not like 'DROP %' or pg_catalog.current_setting('synapsedb.in_extension', true) <> '' then
        return;
    end if;
    select pg_catalog.bool_and(d.is_temporary or d.schema_name in ('synapsedb', 'pg_synapsedb')) filter (where d.original) as is_local,
        pg_catalog.bool_or(d.is_temporary) filter (where d.original) as has_temporary,
        pg_catalog.string_agg(d.object_identity, ', ') filter (where d.original and not d.is_temporary) as lasting,
        pg_catalog.bool_or(d.normal and not d.original) as cascades
        into dropped from pg_catalog.pg_event_trigger_dropped_objects() d;
    perform pg_catalog.set_config(synapsedb.drop_note(), case
        when dropped.is_local then 'nothing'
        when dropped.has_temporary then
            tg_tag || ' ' || dropped.lasting || case when dropped.cascades then ' CASCADE' else '' end
        else 'all' end, false);
    if tg_tag = 'DROP INDEX' then
        perform pg_catalog.set_config('synapsedb.dropped_index', dropped.lasting, true);
    end if;
end
$note$;

-- Puts every DDL statement into the stream, in commit order with the rows. It has no SET clause, so that it sees the
-- caller's search_path; it runs with the caller's privileges and qualifies every name. It is stable for the sake of
-- note_table_changes().
create or replace function synapsedb.client_capture_ddl() returns event_trigger language plpgsql stable as $capture$
declare
    recorded boolean;
begin
    if not synapsedb.captures_ddl() then
        recorded := synapsedb.warn_of_local_ddl(tg_event, tg_tag);
        return;
    elsif tg_tag operator(pg_catalog.=) any ('{ALTER TABLE, ALTER FOREIGN TABLE, ALTER TYPE}') then
        recorded := synapsedb.note_table_changes(tg_tag);
    end if;
    recorded := synapsedb.hand_ddl(tg_tag, pg_catalog.current_setting('search_path'));
end
$capture$;

-- SECURITY INVOKER: it must see the caller's role. The SET clauses make PostgreSQL write its name with the schema and
-- without quotes wherever it is named.
create or replace function synapsedb.hand_ddl(tag text, path text) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp set quote_all_identifiers = off as $hand$
declare
    roles text := coalesce(current_setting('synapsedb.ddl_roles', true), '');
    recorded boolean;
begin
    -- The statement may rely on objects that were just reassigned to this role. A superuser needs no ownership.
    if current_setting('is_superuser') = 'off' and current_setting('synapsedb.owner', true) is distinct from current_user::text then
        perform synapsedb.tell_given();
        perform set_config('synapsedb.owner', current_user::text, false);
    end if;
    -- For changed_default_privileges().
    if strpos(roles, format('<%s>', current_user)) = 0 then
        roles := set_config('synapsedb.ddl_roles', format('%s<%s>', roles, current_user), true);
    end if;
    -- With an assignment, unlike PERFORM, the second line of the callee's context contains only this function's name.
    recorded := synapsedb.record_ddl(tag, current_user, path);
    return recorded;
end
$hand$;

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

-- Builds a table's definition from the catalogs, for a statement that other nodes cannot repeat because it uses a
-- temporary table or a query. For a query, the definition has only the columns and the storage options.
create or replace function synapsedb.described(relation oid, is_query boolean) returns text
language sql stable set search_path = pg_catalog, pg_temp as $described$
    select 'CREATE ' || case c.relpersistence when 'u' then 'UNLOGGED ' else '' end || 'TABLE ' || c.oid::regclass || ' ('
        || concat_ws(', ', columns.text, constraints.text) || ')'
        || coalesce(' INHERITS (' || (select string_agg(inhparent::regclass::text, ', ' order by inhseqno)
            from pg_inherits where inhrelid = c.oid) || ')', '')
        || coalesce(' PARTITION BY ' || pg_get_partkeydef(c.oid), '')
        || coalesce(' USING ' || quote_ident(am.amname), '')
        || coalesce(' WITH (' || array_to_string(c.reloptions, ', ') || ')', '')
        || coalesce(' TABLESPACE ' || quote_ident(ts.spcname), '')
        || concat(indexes.text, columns.properties)
    from pg_class c
    left join pg_am am on am.oid = c.relam
    left join pg_tablespace ts on ts.oid = c.reltablespace
    cross join lateral (
        select string_agg(concat_ws(' ', quote_ident(a.attname),
            case when is_serial then 'serial' || a.attlen else format_type(a.atttypid, a.atttypmod) end,
            case when a.attcollation <> 0 and a.attcollation <> t.typcollation
                then 'COLLATE ' || a.attcollation::regcollation end,
            case when not is_query and not is_serial then concat_ws(' ',
                case when a.attgenerated = 's' then 'GENERATED ALWAYS AS (' || pg_get_expr(d.adbin, d.adrelid) || ') STORED'
                    when a.attgenerated = 'v' then 'GENERATED ALWAYS AS (' || pg_get_expr(d.adbin, d.adrelid) || ') VIRTUAL'
                    when a.attidentity <> '' then (
                        select format('GENERATED %s AS IDENTITY (START %s INCREMENT %s MINVALUE %s MAXVALUE %s CACHE %s %s CYCLE)',
                            case a.attidentity when 'a' then 'ALWAYS' else 'BY DEFAULT' end,
                            seqstart, seqincrement, seqmin, seqmax, seqcache, case when not seqcycle then 'NO' end)
                        from pg_sequence where seqrelid = pg_get_serial_sequence(c.oid::regclass::text, a.attname)::regclass)
                    else 'DEFAULT ' || pg_get_expr(d.adbin, d.adrelid) end,
                (select 'CONSTRAINT ' || quote_ident(conname) from pg_constraint
                    where conrelid = c.oid and contype = 'n' and conkey[1] = a.attnum),
                case when a.attnotnull then 'NOT NULL' end) end), ', ' order by a.attnum) as text,
            string_agg(concat(
                format('; COMMENT ON COLUMN %s.%I IS ', c.oid::regclass, a.attname) || quote_literal(col_description(c.oid, a.attnum)),
                format('; ALTER TABLE %s ALTER %I SET STORAGE ', c.oid::regclass, a.attname) || case nullif(a.attstorage, t.typstorage)
                    when 'p' then 'PLAIN' when 'e' then 'EXTERNAL' when 'm' then 'MAIN' when 'x' then 'EXTENDED' end,
                format('; ALTER TABLE %s ALTER %I SET COMPRESSION ', c.oid::regclass, a.attname)
                    || case a.attcompression when 'p' then 'pglz' when 'l' then 'lz4' end), '') as properties
        from pg_attribute a join pg_type t on t.oid = a.atttypid
        left join pg_attrdef d on d.adrelid = a.attrelid and d.adnum = a.attnum
        cross join lateral (select case when d.oid is null then false
            else pg_get_serial_sequence(c.oid::regclass::text, a.attname) is not null end as is_serial) s
        where a.attrelid = c.oid and a.attnum > 0 and not a.attisdropped) columns
    cross join lateral (
        select string_agg('CONSTRAINT ' || quote_ident(k.conname) || ' ' || pg_get_constraintdef(k.oid), ', ' order by k.oid)
            as text
        from pg_constraint k where k.conrelid = c.oid and k.contype in ('c', 'p', 'u', 'x', 'f') and not is_query) constraints
    cross join lateral (
        select string_agg('; ' || pg_get_indexdef(i.indexrelid), '' order by i.indexrelid) as text
        from pg_index i
        where i.indrelid = c.oid and not is_query
            and not exists (select from pg_constraint k where k.conindid = i.indexrelid)) indexes
    where c.oid = described.relation
$described$;

-- Publishes the statement that has run. Only hand_ddl(), which passes the true role, may call this function. The caller
-- cannot be forged: PostgreSQL quotes a name such as "synapsedb.hand_ddl", and users cannot create objects in this
-- schema.
drop function if exists synapsedb.record_ddl(text);
drop function if exists synapsedb.record_ddl(text, text);
create or replace function synapsedb.record_ddl(tag text, role text, path text) returns boolean
language plpgsql security definer set search_path = pg_catalog, pg_temp as $record$
declare
    stack text;
    language text;
    noted text;
    -- The call stack of the statement; empty if a client sent it.
    caller text;
    -- The query string that contains the statement, and the statement's position in it.
    source text;
    seen text;
    counter text;
    fired integer := 1;
    number integer;
    -- The statement creates a permanent table or index and needs no further checks, like most statements of a
    -- migration.
    is_plain boolean;
    folded text;
    this_node integer;
    roles text;
    temporary json;
    -- The statement to publish instead of the query string.
    statement text;
    creates json;
    dropped text;
    command record;
    kind text;
    object oid;
    names_owner boolean;
    is_local boolean := true;
    large_objects boolean := true;
    told jsonb;
    bound text;
    changes json;
    manifest jsonb;
    computed jsonb;
    afterwards text;
    is_long boolean;
    logged regclass;
    is_optional boolean;
    is_detach boolean;
    entry bigint;
begin
    get diagnostics stack = pg_context;
    if strpos(stack, 'PL/pgSQL function ') <> 1 then
        -- The context is read in English, whatever the caller's language is.
        language := current_setting('lc_messages');
        noted := set_config('lc_messages', 'C', true);
        get diagnostics stack = pg_context;
        noted := set_config('lc_messages', language, true);
    end if;
    if split_part(stack, E'\n', 2) not like E'PL/pgSQL function synapsedb.hand\\_ddl(text,text) line %'
        or replace(split_part(stack, E'\n', 3), '"', '') not like E'PL/pgSQL function %capture\\_ddl() line %' then
        raise exception 'synapsedb.record_ddl() can only be called by the event trigger';
    end if;
    caller := substr(stack, length(split_part(stack, E'\n', 1)) + length(split_part(stack, E'\n', 2))
        + length(split_part(stack, E'\n', 3)) + 4);
    if strpos(caller, 'synapsedb.upkeep_ddl()') > 0 then
        return false;
    end if;
    if tag in ('CREATE EXTENSION', 'ALTER EXTENSION') then
        noted := set_config('synapsedb.in_extension', substr(current_setting('synapsedb.in_extension', true), 2), false);
    end if;
    if current_setting('synapsedb.in_extension', true) <> '' then
        return false;
    end if;

    -- Counts the statements with this tag that the query string has run so far, including those that are not
    -- replicated.
    if caller = '' then
        source := current_query();
        seen := case when strpos(rtrim(source, E'; \n\t'), ';') > 0 then extract(epoch from statement_timestamp())::text end;
    elsif caller like 'SQL statement "%' then
        source := substr(caller, 16, least(nullif(strpos(caller, E'"\nPL/'), 0), nullif(strpos(caller, E'"\nSQL '), 0),
            length(caller)) - 16);
        seen := case when strpos(rtrim(source, E'; \n\t'), ';') > 0 then md5(source) end;
    end if;
    if seen is not null then
        -- Each level of nesting has its own text.
        counter := concat('synapsedb.n_', replace(tag, ' ', '_'), nullif(cardinality(string_to_array(caller, 'SQL statement "')), 0));
        if split_part(current_setting(counter, true), '#', 1) = seen then
            fired := split_part(current_setting(counter), '#', 2)::integer + 1;
            noted := set_config(counter, seen || '#' || fired, false);
        elsif source ~* 'reset[[:space:]]*(all|--|/[*])' then
            fired := synapsedb.count_statement(counter || seen, source);
        else
            noted := set_config(counter, seen || '#1', false);
        end if;
    end if;

    is_plain := caller = '' and tag in ('CREATE TABLE', 'CREATE INDEX') and pg_my_temp_schema() = 0
        and octet_length(source) < 10000;
    if is_plain then
        -- A regular expression would take four times as long.
        folded := lower(source);
        is_plain := strpos(folded, 'owner') + strpos(folded, 'tablespace') + strpos(folded, 'partition') + strpos(folded, 'exists')
            + strpos(folded, 'concurrently') + strpos(folded, 'synapsedb') + strpos(folded, 'including') = 0
            and strpos(folded, 'create') > 0
            -- It has no expression that must be examined.
            and strpos(folded, 'check') + strpos(folded, 'stored') = 0
            and (strpos(folded, '''') = 0 or not synapsedb.has_clock_literal(replace(folded, 'now()', '')))
            and (tag = 'CREATE TABLE' or folded !~ '[(].*[(]|index[[:space:]]+on')
            -- The access method of an extension can have parameters of its own.
            and strpos(folded, 'using') = strpos(folded, 'using btree');
        if is_plain and tag = 'CREATE INDEX' and strpos(folded, 'unique') > 0 then
            is_plain := synapsedb.local_state() is null;
        end if;
    end if;
    -- A long query string is not searched again for each of its statements.
    names_owner := not is_plain and (octet_length(source) > 100000 or source ~* E'\\m(owner|tablespace)\\M');
    if tag like 'DROP %' then
        dropped := coalesce(current_setting(synapsedb.drop_note(), true), '');
        perform set_config(synapsedb.drop_note(), '', false);
        -- DROP OWNED also revokes privileges, which no event trigger reports.
        if dropped in ('', 'nothing') and tag <> 'DROP OWNED' then
            return false;
        end if;
        statement := nullif(nullif(dropped, 'all'), '');
    elsif not is_plain then
        if tag in ('ALTER TABLE', 'ALTER FOREIGN TABLE', 'ALTER TYPE') then
            changes := nullif(current_setting('synapsedb.changed_columns', true), '');
        end if;
        for command in select * from pg_event_trigger_ddl_commands() loop
            kind := command.object_type;
            object := command.objid;
            large_objects := large_objects and lower(command.object_type) = 'large object';
            -- For a part of a temporary table, such as a rule, only the identity shows that it is temporary.
            is_local := is_local and coalesce(command.schema_name in ('pg_temp', 'synapsedb') or command.in_extension
                or strpos(command.object_identity, 'pg_temp.') > 0, false);
            -- A simple statement inside a function needs no further checks.
            exit when not is_local and not names_owner and pg_my_temp_schema() = 0
                and (tag = 'CREATE INDEX' or tag = 'CREATE TABLE' and source !~* E'\\mpartition\\M');
            -- An object that uses the type of a temporary table is local too.
            if pg_my_temp_schema() <> 0 and not is_local then
                is_local := exists (select from pg_depend d join pg_type t on t.oid = d.refobjid
                    where d.refclassid = 'pg_type'::regclass and (d.classid, d.objid) = (command.classid, command.objid)
                        and t.typnamespace = pg_my_temp_schema())
                    or kind = 'statistics object' and exists (select from pg_statistic_ext s join pg_class c on c.oid = s.stxrelid
                        where s.oid = command.objid and c.relpersistence = 't');
            end if;
            if names_owner or command.classid <> 'pg_class'::regclass then
                perform synapsedb.note_owner(command.classid, command.objid);
            end if;
            if tag in ('CREATE TABLE AS', 'SELECT INTO') and not is_local then
                -- Its rows are in the stream already: what must be repeated is the table, not the query.
                creates := json_build_array(command.schema_name,
                    (select relname from pg_class where oid = command.objid));
                statement := synapsedb.described(command.objid, true);
            elsif tag = 'CREATE TABLE' and statement is null and not is_local and pg_my_temp_schema() <> 0
                and command.object_type = 'table' and exists (
                    select from regexp_matches(source, E'\\mlike\\s+(?:pg_temp\\.)?("(?:[^"]|"")+"|[[:alnum:]_$]+)', 'gi') named
                    join pg_class c on c.relnamespace = pg_my_temp_schema()
                        and c.relname = (parse_ident(named[1]))[1]
                    -- The clause may belong to another statement of the text.
                    where not (select relispartition from pg_class where oid = command.objid)
                        and array(select attname from pg_attribute where attrelid = c.oid and not attisdropped)
                            <@ array(select attname from pg_attribute where attrelid = command.objid)) then
                statement := synapsedb.described(command.objid, false);
            end if;
        end loop;
        if pg_my_temp_schema() <> 0 then
            perform synapsedb.reject_temporary_dependencies(tag, changes, source)
                where exists (select from pg_event_trigger_ddl_commands() where schema_name is distinct from 'pg_temp');
        end if;
        -- There is no command if IF NOT EXISTS has found an existing object, or if a publication has only lost members.
        if is_local and (kind is not null or tag <> 'ALTER PUBLICATION') then
            return false;
        end if;
    end if;
    if kind is not null and large_objects then
        -- capture_large_object_ddl() publishes the result.
        if not synapsedb.replicates_large_objects() then
            raise notice 'large objects are not replicated: % took effect on this node only', tag
                using hint = 'Run `synapsedb large-objects enable`.';
        end if;
        return false;
    end if;
    -- The router has the other nodes repeat it.
    if tag = 'REINDEX' then
        return false;
    end if;
    if tag like '% SUBSCRIPTION' or tag = 'COMMENT' and kind = 'subscription' then
        raise notice '% is not replicated: it took effect on this node only', tag;
        return false;
    end if;
    if source is null and statement is null and caller like 'SQL function "%' then
        -- The context contains the function's name and the number of the statement in its body.
        number := substring(caller from E'^SQL function "[^\\n]*" statement (\\d+)');
        source := synapsedb.sql_function_source(substring(caller from E'^SQL function "([^\\n]*)" statement '), number, tag);
    elsif caller = '' and not is_plain and statement is null and octet_length(source) < 10000
        and strpos(upper(source collate "C"), split_part(tag, ' ', 1)) = 0 then
        -- A C function has run the statement without SPI.
        source := null;
    end if;
    if source is null and statement is null then
        raise exception 'cannot replicate % because the text of the statement is unknown', tag
            using errcode = 'feature_not_supported',
            detail = 'The statement ran in an SQL function that cannot be distinguished from another function of the same name, '
                'or in a C function that does not use SPI. The statement was rolled back.',
            hint = 'Give the SQL function a unique name, or run the statement directly or in a PL/pgSQL function.';
    elsif statement is null and octet_length(source) > 64 * 1024 * 1024 and seen is not null then
        raise exception 'cannot replicate % because its query string is longer than 64 MiB', tag
            using errcode = 'program_limit_exceeded', detail = 'The statement was rolled back.',
            hint = 'Send the statements separately.';
    end if;
    if tag in ('CREATE INDEX', 'ALTER INDEX', 'ALTER TABLE', 'COMMENT') and not is_plain then
        is_optional := synapsedb.check_invalid_indexes(tag);
    elsif tag = 'CREATE INDEX' then
        perform synapsedb.check_invalid_indexes(tag) from pg_partitioned_table limit 1;
    end if;
    if tag = 'CREATE INDEX' and not is_plain and (octet_length(source) > 100000 or source ~* 'index[[:space:]]+on') then
        -- The generated name avoids that of an invalid index, which the other nodes do not have.
        select pg_get_indexdef(i.indexrelid) into statement from pg_index i
            where i.indexrelid = object and (select relkind = 'i' and reltablespace = 0 from pg_class where oid = object)
                and exists (select from pg_index where indrelid = i.indrelid and not indisvalid);
    end if;
    if not is_plain and tag = 'ALTER TABLE' and coalesce(statement, source) ~* E'\\mconcurrently\\M' then
        raise notice 'the other nodes repeat % without CONCURRENTLY: there, it holds its locks until it completes', tag;
    end if;
    if tag = 'IMPORT FOREIGN SCHEMA' then
        statement := synapsedb.imported_tables();
    end if;

    select n.node, n.roles into this_node, roles from synapsedb.node_and_roles n;
    -- A role must reach the other nodes before a statement that names it.
    if names_owner or tag in ('GRANT', 'REVOKE', 'DROP FUNCTION', 'DROP SCHEMA', 'DROP EXTENSION', 'DROP OWNED') then
        perform synapsedb.settle_globals_if_changed(true, false, false);
    elsif current_setting('synapsedb.roles', true) is distinct from roles then
        perform synapsedb.settle_globals_if_changed(true, false, true);
    end if;
    -- Other nodes could compute different values, so the results are published.
    if tag = 'CREATE TABLE' and not is_plain then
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
    if not is_plain and tag in ('CREATE TABLE', 'ALTER TABLE', 'CREATE DOMAIN', 'ALTER DOMAIN', 'CREATE INDEX', 'CREATE SCHEMA')
        and (octet_length(source) > 10000 or source ~* 'check|generated|expression|including|index|exclude')
    then
        perform synapsedb.warn_of_unstable_expressions();
    end if;
    -- Event triggers do not report the objects of GRANT and REVOKE.
    if tag in ('GRANT', 'REVOKE') and pg_my_temp_schema() <> 0 then
        select json_agg(relname) into temporary from pg_class where relnamespace = pg_my_temp_schema();
    end if;
    if is_plain and octet_length(source) <= 1000 then
        entry := synapsedb.tell_ddl(json_build_object('tag', tag, 'query', source, 'ordinal', fired, 'whole', false, 'role', role,
            'search_path', path, 'settings', synapsedb.meaning(this_node, role))::text);
        return true;
    end if;
    told := jsonb_strip_nulls(jsonb_build_object(
        'tag', tag,
        'query', coalesce(statement, source),
        'ordinal', fired,
        'number', number,
        'whole', statement is not null,
        'creates', creates,
        'role', role,
        'search_path', path,
        'settings', synapsedb.meaning(this_node, role),
        'bound', bound,
        'login', case when octet_length(source) > 100000 or source ~* 'session_user' then session_user end,
        'then', afterwards,
        'optional', nullif(is_optional, false),
        'temporary', temporary));
    told := synapsedb.complete_ddl(told, object);
    if tag = 'REFRESH MATERIALIZED VIEW' then
        told := jsonb_set(told, '{settings, synapsedb.refresh}', to_jsonb(synapsedb.note_refresh(object)));
    elsif tag in ('CREATE EXTENSION', 'ALTER EXTENSION') then
        told := jsonb_set_lax(told, '{settings, synapsedb.script_tables}', to_jsonb(synapsedb.script_tables()), true, 'return_target');
    elsif not is_plain and told -> 'whole' = 'false' and synapsedb.may_store_clock(tag, source) then
        told := synapsedb.with_clock_values(told);
    end if;
    if computed is not null then
        -- A computed value can be null.
        told := told || jsonb_build_object('computed', computed);
    end if;
    if manifest is not null then
        told := jsonb_set(told, '{settings, synapsedb.computed_rows}', to_jsonb(manifest::text));
    end if;
    if tag in ('ALTER TABLE', 'ALTER SEQUENCE', 'ALTER DOMAIN', 'CREATE INDEX') then
        told := jsonb_set_lax(told, '{settings, synapsedb.local_state}', to_jsonb(synapsedb.local_state()::text), true, 'return_target');
    end if;
    -- A long query string is published once per transaction, however many statements it has.
    is_long := caller = '' and statement is null and octet_length(source) > 1000;
    if is_long then
        seen := concat_ws(' ', pg_current_xact_id(), extract(epoch from statement_timestamp()));
        if split_part(current_setting('synapsedb.told', true), '#', 1) = seen then
            entry := split_part(current_setting('synapsedb.told'), '#', 2);
            told := told - 'query' || jsonb_build_object('query_of', entry);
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
    entry := synapsedb.tell_ddl(told::text);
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
    if manifest is not null then
        perform synapsedb.publish_legacy_replacement(manifest);
    end if;
    return true;
end
$record$;
drop function if exists synapsedb.tell_values(oid), synapsedb.filled_by(oid);

revoke all on function synapsedb.described(oid, boolean), synapsedb.meaning(integer, text) from public;
