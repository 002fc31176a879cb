-- Proves that every node computes the same values when it repeats an ALTER TABLE. Whatever is not understood is unproven.

-- Whether a text may contain a literal such as 'now', which the parser replaces with the current time.
create or replace function synapsedb.has_clock_literal(source text) returns boolean language sql immutable
    return source ~* E'[''$][^''$]{0,40}\\m(now|today|tomorrow|yesterday)\\M[^''$]{0,40}[''$]';

-- Whether a stored expression calls only immutable functions of the server and of C extensions, and uses no OIDs. PostgreSQL does
-- not verify the label of a user's function, and a false IMMUTABLE is a common workaround.
create or replace function synapsedb.has_only_immutable_calls(expression text) returns boolean
language plpgsql stable set search_path = pg_catalog, pg_temp as $calls$
begin
    return not synapsedb.tree_uses_local_identifiers(expression) and not exists (
        select from synapsedb.tree_calls(expression) called
        where (select bool_and(p.provolatile = 'i' and (p.oid < 16384 or l.lanname in ('c', 'internal')))
            from pg_proc p join pg_language l on l.oid = p.prolang where p.oid = called.function) is not true);
end
$calls$;

-- The USING clauses of all type changes in a text, each with the names that precede it in its subcommand. PostgreSQL does not
-- store them. A row of nulls means that the text could not be split reliably.
create or replace function synapsedb.using_clauses(source text) returns table (names name[], expression text)
language plpgsql set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $clauses$
declare
    bytes_max constant integer := 100000;
    letter constant text := '[^\x01-\x40\x5b-\x5e\x60\x7b-\x7f]';
    pattern text := '\s+|--[^\n\r]*|/\*(?:[^*]|\*+[^*/])*\*+/|"(?:[^"]|"")*"|''(?:[^'']|'''')*''|[uU]&|'
        || letter || '(?:' || letter || '|[0-9$])*|.';
    token text collate "C";
    verb text;
    depth integer := 0;
begin
    if strpos(lower(source collate "C"), 'using') = 0 then
        return;
    elsif octet_length(source) > bytes_max then
        return next;
        return;
    end if;
    select concat(string_agg(distinct format('\$%s\$(?:[^$]|\$(?!%1$s\$))*\$%1$s\$|', tag[1]), ''), pattern) into pattern
        from regexp_matches(source, '\$((?:[A-Za-z_][A-Za-z0-9_]*)?)\$', 'g') tag;
    for token in select m[1] from regexp_matches((source || E'\n;') collate "C", pattern, 'g') m loop
        if token in ('$', '''', '"', 'u&', 'U&') or token like '/*%/*%' or token like '''%\\''%' then
            return query select null::name[], null;
            return;
        end if;
        depth := depth + (token in ('(', '['))::integer - (token in (')', ']'))::integer;
        if depth = 0 and token in (',', ';') then
            if expression is not null then
                return next;
            end if;
            names := null;
            expression := null;
            verb := case token when ',' then verb end;
        elsif expression is not null then
            expression := expression || token;
        elsif depth = 0 and coalesce(verb, 'alter') = 'alter' and token ~ ('^(?:"|' || letter || ')') then
            verb := coalesce(verb, lower(token));
            names := names || (parse_ident(token))[1]::name;
            expression := case when lower(token) = 'using' and 'type' = any (names) then '' end;
        end if;
    end loop;
end
$clauses$;

-- Whether PostgreSQL accepts an expression on these columns as a generation expression, and it has only immutable calls. Returns
-- null if the expression needs a cast that does not exist. The statement's role parses it, and everything is rolled back.
-- With `must_commit`, DDL is rolled back only if the result is false.
drop function if exists synapsedb.probe_immutability(text, text, text, text);
create or replace function synapsedb.probe_immutability(columns text, expression text, role text, path text, must_commit boolean)
returns boolean
language plpgsql set search_path = pg_catalog, pg_temp set session_replication_role = replica set client_min_messages = error
as $probe$
declare
    probe constant text := 'synapsedb.expression_probe_' || pg_backend_pid();
    is_immutable boolean := false;
begin
    perform from synapsedb.call_as(quote_ident(role)::regrole, path,
        format('select %s from pg_catalog.json_to_recordset(''[]'') t (%s)', expression, columns), null) as r (n bigint) where must_commit;
    execute format('create table %s (%s); alter table %1$s owner to %3$I', probe, columns, role);
    perform from synapsedb.call_as(quote_ident(role)::regrole, path, format(
        'alter table %s add synapsedb_result integer generated always as (pg_catalog.num_nulls(%s)) stored', probe, expression), null)
        as r (n bigint);
    is_immutable := synapsedb.has_only_immutable_calls((select adbin::text from pg_attrdef where adrelid = probe::regclass));
    if must_commit and is_immutable then
        delete from synapsedb.altered where relation = probe::regclass;
        execute 'drop table ' || probe;
        return true;
    end if;
    raise sqlstate 'SY002';
exception
    when cannot_coerce then
        return null;
    when others then
        return is_immutable is true;
end
$probe$;

-- Whether the catalogs alone show that a conversion between two built-in types is immutable.
create or replace function synapsedb.is_immutable_cast(source regtype, target regtype) returns boolean
language sql stable set search_path = pg_catalog, pg_temp as $cast$
    select greatest(source, target)::oid < 16384 and concat(source, target) !~ 'reg' and (source = target or exists (
        select from pg_cast c left join pg_proc p on p.oid = castfunc
        where (castsource, casttarget) = (source, target) and c.oid < 16384 and (castmethod = 'b' or provolatile = 'i')))
$cast$;

-- Replaces the casts to enums with casts to text. PostgreSQL declares them stable because labels can be renamed, but all
-- nodes have the same labels. An enum is kept if user code could distinguish it from text.
create or replace function synapsedb.with_enums_as_text(inout expression text, types text[]) language plpgsql stable
set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $enums$
declare
    name text;
begin
    for name in
        select e.typname from unnest(types::regtype[]) used join pg_type t on t.oid = used
        join pg_type e on e.oid = coalesce(nullif(t.typelem, 0), t.oid)
        where e.typtype = 'e' and e.typname ~ '^\w+$'
            and not exists (select from pg_cast where array[castsource, casttarget] && array[e.oid, e.typarray])
            and not exists (select from pg_proc where oid >= 16384 and proargtypes::oid[] && array[e.oid, e.typarray])
    loop
        expression := regexp_replace(expression,
            format('::\s*((\w+|"[^"]+")\.)?("%s"|%1$s\M)', name) collate "C", '::text', 'g');
        -- Prisma converts an array through its text form.
        expression := replace(expression, '::text::text[]', '::text[]');
    end loop;
end
$enums$;

-- Whether a conversion depends only on the time zone, and that has no rules in which the nodes could differ.
create or replace function synapsedb.is_utc_cast(source regtype, target regtype) returns boolean language sql stable
set search_path = pg_catalog, pg_temp as $utc$
    select array[source, target] <@ '{date, timestamp, timestamptz}' and current_setting('timezone') ~ '^(Etc/)?(UTC|GMT)$'
$utc$;

-- Whether a new column has the same constant in all rows. `expression` is the stored form of its default.
create or replace function synapsedb.is_constant_column(name name, expression text, source text) returns boolean
language sql stable set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $constant$
    select case when name !~ '^\w{1,62}$' or source ~* 'u&"' then false
        -- A later subcommand can replace the default.
        else source !~* ('\m' || name || '\M"?\s*((set|drop|type)\M|--|/\*)') and (expression is null
            or synapsedb.tree_has_only_nodes(expression, 'CONST|FUNCEXPR|RELABELTYPE|ARRAYEXPR') and not synapsedb.has_clock_literal(source)
                and synapsedb.has_only_immutable_calls(expression)) end
$constant$;

-- Whether a statement that has rewritten `target` or its descendants has computed only immutable values. The statement is one of
-- those in `source`, so every clause that could be its own must pass.
create or replace function synapsedb.is_immutable_rewrite(target oid, changes json, source text, role text, path text)
returns boolean language plpgsql set search_path = pg_catalog, pg_temp as $rewrite$
declare
    is_partial constant boolean := exists (select from synapsedb.placement p
        join synapsedb.changed_columns(changes) c on c.relation = p.relation where p.nodes <> '{}');
    -- The rows of a partially stored table cannot be sent, so more conversions are proved for it.
    types constant text[] := array(select unnest(array[c.old_type, c.new_type]) from synapsedb.changed_columns(changes) c
        where is_partial);
    time_cast constant text := '::(date|timestamp(tz)?([(][0-6][)])?( with(out)? time zone)?)[[:space:]]*$';
    old_columns text;
begin
    if exists (select from synapsedb.changed_columns(changes) c where case
        when not c.is_new and c.old_type is null then true
        when c.is_generated then not synapsedb.has_only_immutable_calls(c.expression)
        when c.is_new and is_partial then c.is_identity or not synapsedb.is_constant_column(c.name, c.expression, source)
        -- A later subcommand can replace the default with which a column was added.
        else c.is_new and (c.is_identity or c.expression is not null or source ~* 'default|generated|using') end)
        or not exists (select from synapsedb.changed_columns(changes) c where c.relation = target)
    then
        return false;
    end if;
    -- If a transaction reuses the location of a catalog row that it has rolled back, logical decoding gives the new row the command
    -- ID of the old one, and can fail permanently. The probe is therefore rolled back only if no other statement follows. It is
    -- committed for a partially stored table, whose rows cannot be sent.
    if not (source = current_query() and strpos(rtrim(source, E'; \n\t'), ';') = 0 and statement_timestamp() = now() or is_partial) then
        return not exists (select from synapsedb.changed_columns(changes) c
            where c.relation = target and not c.is_new and (
                c.old_type <> c.new_type and not synapsedb.is_immutable_cast(c.old_type::regtype, c.new_type::regtype)
                or exists (select from synapsedb.using_clauses(source) u where u.names is null
                    or exists (select from unnest(array_positions(u.names, c.name)) place where u.names[place + 1] in ('type', 'set'))
                    and btrim(u.expression, E' \n\t') not in (
                        format('%I::%s', c.name, c.new_type), format('"%s"::%s', c.name, c.new_type)))));
    end if;
    select string_agg(format('%I %s', a.attname, substr(synapsedb.with_enums_as_text(
            '::' || coalesce(c.old_type, format_type(a.atttypid, a.atttypmod)), types), 3)), ', ') into old_columns
        from pg_attribute a left join synapsedb.changed_columns(changes) c on (c.relation, c.number) = (a.attrelid, a.attnum)
        where a.attrelid = target and a.attnum > 0 and not a.attisdropped and c.is_new is not true;
    return not exists (select from synapsedb.changed_columns(changes) c
            where case when is_partial and synapsedb.is_utc_cast(c.old_type::regtype, c.new_type::regtype) then false
                when c.relation = target and c.old_type <> c.new_type then not synapsedb.probe_immutability(old_columns,
                    synapsedb.with_enums_as_text(format('%I::%s', c.name, c.new_type), types), role, path, is_partial) end)
        and not exists (select from synapsedb.using_clauses(source) u, synapsedb.changed_columns(changes) c
            where case when u.names is null then true
                when is_partial and synapsedb.is_utc_cast(c.old_type::regtype, c.new_type::regtype)
                    and btrim(regexp_replace(u.expression, time_cast, '', 'i'), E' \n\t')
                        in (quote_ident(c.name), format('"%s"', c.name)) then false
                when c.relation = target and c.name = any (u.names) then synapsedb.has_clock_literal(u.expression)
                    or synapsedb.probe_immutability(old_columns,
                        synapsedb.with_enums_as_text(format('(%s)::%s', u.expression, c.new_type), types), role, path, is_partial)
                        is not true end);
end
$rewrite$;

revoke all on function synapsedb.probe_immutability(text, text, text, text, boolean),
    synapsedb.is_immutable_rewrite(oid, json, text, text, text) from public;
