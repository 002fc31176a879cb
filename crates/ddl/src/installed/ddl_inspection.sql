-- Examines a statement for capture.sql: whether it is replicated, and whether the other nodes can repeat its text.

-- Whether a CREATE TABLE or CREATE INDEX statement needs no further checks, like most statements of a migration. The caller has
-- established that a client sent the statement, and that the session has no temporary objects.
create or replace function synapsedb.is_plain_ddl(tag text, source text) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $plain$
declare
    -- A regular expression would take four times as long.
    folded constant text := lower(source);
    is_plain boolean;
begin
    is_plain := strpos(folded, 'owner') + strpos(folded, 'tablespace') + strpos(folded, 'partition') + strpos(folded, 'exists')
        + strpos(folded, 'concurrently') + strpos(folded, 'synapsedb') + strpos(folded, 'including') = 0
        and strpos(folded, 'create') > 0
        -- It has no expression that must be examined.
        and strpos(folded, 'check') + strpos(folded, 'stored') + strpos(folded, 'exclude') + strpos(folded, 'where') = 0
        and (strpos(folded, '''') = 0 or not synapsedb.has_clock_literal(replace(folded, 'now()', '')))
        and (tag = 'CREATE TABLE' or folded !~ '[(].*[(]|index[[:space:]]+on')
        -- The access method of an extension can have parameters of its own.
        and strpos(folded, 'using') = strpos(folded, 'using btree');
    if is_plain and tag = 'CREATE INDEX' and strpos(folded, 'unique') > 0 then
        is_plain := synapsedb.local_state() is null;
    end if;
    return is_plain;
end
$plain$;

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

-- Whether an object uses the type of a temporary table, or is a statistics object on such a table.
create or replace function synapsedb.uses_temporary_table(class oid, object oid, kind text) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $uses$
begin
    return exists (select from pg_depend d join pg_type t on t.oid = d.refobjid
        where d.refclassid = 'pg_type'::regclass and (d.classid, d.objid) = (class, object)
            and t.typnamespace = pg_my_temp_schema())
        or kind = 'statistics object' and exists (select from pg_statistic_ext s join pg_class c on c.oid = s.stxrelid
            where s.oid = object and c.relpersistence = 't');
end
$uses$;

-- Whether a new table was defined with a LIKE clause that names a temporary table.
create or replace function synapsedb.is_like_temporary_table(relation oid, source text) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $like$
begin
    return exists (
        select from regexp_matches(source, E'\\mlike\\s+(?:pg_temp\\.)?("(?:[^"]|"")+"|[[:alnum:]_$]+)', 'gi') named
        join pg_class c on c.relnamespace = pg_my_temp_schema()
            and c.relname = (parse_ident(named[1]))[1]
        -- The clause may belong to another statement of the text.
        where not (select relispartition from pg_class where oid = relation)
            and array(select attname from pg_attribute where attrelid = c.oid and not attisdropped)
                <@ array(select attname from pg_attribute where attrelid = relation));
end
$like$;

-- Examines the commands that a statement other than DROP has run, and records the owners of their objects. `kind` and `object`
-- belong to the last command examined. `statement`, if not null, replaces the query string. `creates` names the table that a query
-- has created.
create or replace function synapsedb.inspect_ddl_commands(tag text, source text, changes json, names_owner boolean,
    out is_local boolean, out only_large_objects boolean, out kind text, out object oid, out statement text, out creates json)
language plpgsql set search_path = pg_catalog, pg_temp as $inspect$
declare
    command record;
begin
    is_local := true;
    only_large_objects := true;
    for command in select * from pg_event_trigger_ddl_commands() loop
        kind := command.object_type;
        object := command.objid;
        only_large_objects := only_large_objects and lower(command.object_type) = 'large object';
        -- For a part of a temporary table, such as a rule, only the identity shows that it is temporary.
        is_local := is_local and coalesce(command.schema_name in ('pg_temp', 'synapsedb') or command.in_extension
            or strpos(command.object_identity, 'pg_temp.') > 0, false);
        -- A simple statement inside a function needs no further checks.
        exit when not is_local and not names_owner and pg_my_temp_schema() = 0
            and (tag = 'CREATE INDEX' or tag = 'CREATE TABLE' and source !~* E'\\mpartition\\M');
        if pg_my_temp_schema() <> 0 and not is_local then
            is_local := synapsedb.uses_temporary_table(command.classid, command.objid, kind);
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
            and command.object_type = 'table' and synapsedb.is_like_temporary_table(command.objid, source) then
            statement := synapsedb.described(command.objid, false);
        end if;
    end loop;
    if pg_my_temp_schema() <> 0 then
        perform synapsedb.reject_temporary_dependencies(tag, changes, source)
            where exists (select from pg_event_trigger_ddl_commands() where schema_name is distinct from 'pg_temp');
    end if;
    -- There is no command if IF NOT EXISTS has found an existing object, or if a publication has only lost members.
    is_local := is_local and (kind is not null or tag <> 'ALTER PUBLICATION');
end
$inspect$;

-- Whether a statement on permanent objects is left out of the stream. Raises a notice if nothing else replicates its effect.
create or replace function synapsedb.skips_ddl(tag text, kind text, only_large_objects boolean) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $skips$
begin
    if kind is not null and only_large_objects then
        -- capture_large_object_ddl() publishes the result.
        if not synapsedb.replicates_large_objects() then
            raise notice 'large objects are not replicated: % took effect on this node only', tag
                using hint = 'Run `synapsedb large-objects enable`.';
        end if;
        return true;
    end if;
    -- The router has the other nodes repeat it.
    if tag = 'REINDEX' then
        return true;
    end if;
    if tag like '% SUBSCRIPTION' or tag = 'COMMENT' and kind = 'subscription' then
        raise notice '% is not replicated: it took effect on this node only', tag;
        return true;
    end if;
    return false;
end
$skips$;

-- Raises an error unless the query string can be published.
create or replace function synapsedb.check_ddl_source(tag text, source text, caller text, is_batch boolean) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $check$
begin
    -- If the client's query string lacks the command's keyword, a C function has run the statement without SPI.
    if source is null
        or caller = '' and octet_length(source) < 10000 and strpos(upper(source collate "C"), split_part(tag, ' ', 1)) = 0
    then
        raise exception 'cannot replicate % because the text of the statement is unknown', tag
            using errcode = 'feature_not_supported',
            detail = 'The statement ran in an SQL function that cannot be distinguished from another function of the same name, '
                'or in a C function that does not use SPI. The statement was rolled back.',
            hint = 'Give the SQL function a unique name, or run the statement directly or in a PL/pgSQL function.';
    elsif octet_length(source) > 64 * 1024 * 1024 and is_batch then
        raise exception 'cannot replicate % because its query string is longer than 64 MiB', tag
            using errcode = 'program_limit_exceeded', detail = 'The statement was rolled back.',
            hint = 'Send the statements separately.';
    end if;
end
$check$;

-- The definition of a new index whose table has an invalid index; otherwise null. A generated name avoids that of the invalid
-- index, which the other nodes do not have.
create or replace function synapsedb.explicit_index_definition(object oid) returns text
language plpgsql set search_path = pg_catalog, pg_temp as $definition$
begin
    return (select pg_get_indexdef(i.indexrelid) from pg_index i
        where i.indexrelid = object and (select relkind = 'i' and reltablespace = 0 from pg_class where oid = object)
            and exists (select from pg_index where indrelid = i.indrelid and not indisvalid));
end
$definition$;

revoke all on function synapsedb.is_plain_ddl(text, text), synapsedb.described(oid, boolean),
    synapsedb.uses_temporary_table(oid, oid, text), synapsedb.is_like_temporary_table(oid, text),
    synapsedb.inspect_ddl_commands(text, text, json, boolean), synapsedb.skips_ddl(text, text, boolean),
    synapsedb.check_ddl_source(text, text, text, boolean), synapsedb.explicit_index_definition(oid) from public;
