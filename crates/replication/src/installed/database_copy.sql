-- Puts the initial contents of an additional database into its stream, in one transaction.

-- The relations whose contents are copied.
create or replace function synapsedb.copied_relations(kind "char") returns setof regclass language sql stable
set search_path = pg_catalog, pg_temp as $copied$
    select oid from pg_class
    where oid >= 16384 and relkind = kind and relpersistence = 'p'
        and (relnamespace <> 'synapsedb'::regnamespace or relname in ('policy', 'migration', 'verify_exclusion'))
    order by oid
$copied$;

-- Runs on the other nodes before the definitions, which need the owner's privileges.
create or replace function synapsedb.set_database_owner(owner name) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $owner$
begin
    execute format('alter database %I owner to %I', current_database(), owner);
    perform synapsedb.agree_global(kind, name, definition, '{}', object) from synapsedb.globals_now();
end
$owner$;

-- Publishes the first ('begin') or the last ('end') statement of a copy, which the other nodes run as the agent.
create or replace function synapsedb.publish_copy_boundary(boundary text, tag text, statement text) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $boundary$
begin
    perform synapsedb.tell_ddl(json_build_object('tag', tag, 'query', statement, 'ordinal', 1, 'whole', true, 'role', current_user,
        'search_path', 'pg_catalog, pg_temp', 'settings', json_build_object('synapsedb.ordinary_role', 'false'),
        'copy_boundary', boundary)::text);
end
$boundary$;

-- Excludes DDL and writers. Returns a position that follows every commit that the copy contains.
create or replace function synapsedb.begin_database_copy() returns text language plpgsql
set search_path = pg_catalog, pg_temp as $begin$
declare
    relation regclass;
begin
    lock table synapsedb.ddl_lock, synapsedb.ddl in exclusive mode;
    for relation in select synapsedb.copied_relations('r') loop
        execute format('lock table only %s in share mode', relation);
    end loop;
    perform synapsedb.publish_copy_boundary('begin', 'ALTER DATABASE',
        format('select synapsedb.set_database_owner(%L)', pg_get_userbyid(datdba)))
    from pg_database where datname = current_database();
    perform synapsedb.tell_statement('DROP SCHEMA', 'drop schema public', current_user) where to_regnamespace('public') is null;
    perform synapsedb.tell_statement('GRANT', 'grant create on schema public to public', current_user)
    where to_regnamespace('public') is not null;
    return pg_logical_emit_message(true, 'synapsedb.flush', '');
end
$begin$;

drop function if exists synapsedb.copy_search_path(text, text), synapsedb.copy_statement(text, text, text, text, jsonb),
    synapsedb.definition_search_path(text, oid, oid);

-- The tables whose expressions the server may simplify for a statement of pg_dump. ATTACH PARTITION has no object address.
create or replace function synapsedb.definition_tables(statement text, catalog oid, object oid) returns setof regclass
language plpgsql stable set search_path = pg_catalog, pg_temp as $tables$
declare
    name constant text := '((?:[^ "\n]|"[^"]*")+)';
    altered constant text[] := regexp_match(statement, format('^ALTER (?:TABLE|TABLE ONLY|INDEX) %s(?: ATTACH PARTITION %1$s)?', name));
begin
    return query select coalesce((select indrelid from pg_index where indexrelid = id), id)::regclass from (
        select to_regclass(unnest(altered))::oid
        union all select object where catalog = 'pg_class'::regclass
        union all select confrelid from pg_constraint where (tableoid, oid) = (catalog, object)) named (id)
    where id > 0;
end
$tables$;

-- The search_path for a statement that defines an object. pg_dump cannot qualify the operators of JOIN USING, NULLIF, CASE,
-- IS DISTINCT FROM and row comparisons, so the path has the schemas of the comparison operators that the object or its parts use.
-- Otherwise, citext values would be compared as text. A table whose expressions call user-defined functions adds its own path,
-- because the server inlines SQL functions, whose bodies may use unqualified names.
create or replace function synapsedb.definition_search_path(tag text, statement text, catalog oid, object oid) returns text
language plpgsql stable set search_path = pg_catalog, pg_temp as $path$
declare
    schemas text;
    table_paths text;
begin
    select string_agg(distinct oprnamespace::regnamespace::text, ', ') into schemas
    from (select catalog, object union
        select classid, objid from pg_depend where (refclassid, refobjid) = (catalog, object) and deptype in ('a', 'i')) part (classid, objid)
    join pg_depend used using (classid, objid)
    join pg_operator o on (o.tableoid, o.oid) = (used.refclassid, used.refobjid)
    where oprname in ('=', '<>', '<', '<=', '>', '>=');
    if tag in ('CREATE TABLE', 'ALTER TABLE') or tag ~ 'INDEX$' then
        select string_agg(synapsedb.table_search_path(relation), ', ') into table_paths
        from synapsedb.definition_tables(statement, catalog, object) relation
        where synapsedb.function_schemas(array[relation::oid]) <> '{}';
    end if;
    return concat_ws(', ', 'pg_catalog', schemas, coalesce(table_paths, 'pg_temp'));
end
$path$;

-- The VERSION clause that pg_dump omits, if the extension has another version than the default and that can be installed.
create or replace function synapsedb.extension_version_clause(extension text) returns text language plpgsql stable
set search_path = pg_catalog, pg_temp as $version$
begin
    return (select format(' version %L', version) from pg_available_extensions e
        join pg_available_extension_versions v on (v.name, v.version) = (e.name, e.installed_version)
        where e.name = extension and installed_version <> default_version);
end
$version$;

-- INHERITS puts the columns of the parents first, even those that were added later. If that would change the order in the table
-- that `statement` creates, returns the statements that create it with a temporary first parent, which has the original order.
create or replace function synapsedb.with_column_order(statement text) returns table (tag text, query text) language plpgsql stable
set search_path = pg_catalog, pg_temp as $order$
declare
    child constant regclass := to_regclass(substring(statement from E'^CREATE (?:UNLOGGED )?TABLE ([^\n]*) [(]\n'));
    parents constant oid[] := array(select inhparent from pg_inherits where inhrelid = child order by inhseqno) || child::oid;
    model constant text := (select format('%s.synapsedb_column_order', relnamespace::regnamespace) from pg_class where oid = child);
    columns text;
begin
    select string_agg(concat(quote_ident(attname), ' ', format_type(atttypid, atttypmod),
        ' collate ' || nullif(attcollation, 0)::regcollation::text), ', ' order by attnum)
    into columns from pg_attribute a, lateral (
        select min(array[array_position(parents, p.attrelid), p.attnum]) as place,
            bool_and(p.attgenerated = '' and p.attstorage = typstorage) as can_merge
        from pg_attribute p join pg_type t on t.oid = p.atttypid where p.attrelid = any (parents) and p.attname = a.attname) inherited
    where attrelid = child and attnum > 0 and not attisdropped
    having array_agg(attnum order by attnum) <> array_agg(attnum order by place) and bool_and(can_merge);
    if found then
        return query values ('CREATE TABLE', format('create table %s (%s)', model, columns)),
            ('CREATE TABLE', replace(statement, E'\nINHERITS (', format(' inherits (%s, ', model))),
            ('ALTER TABLE', format('alter table %s no inherit %s', child, model)),
            ('DROP TABLE', 'drop table ' || model);
    end if;
end
$order$;

-- Has the other nodes run a statement of pg_dump as a role. Without a role, it runs as the owner of `extension` or as the agent.
create or replace function synapsedb.copy_statement(tag text, statement text, role text, extension text, settings jsonb, path text)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $statement$
declare
    -- The database may have another name when a node runs this.
    on_database constant text := 'begin execute format(%L, current_database(), %L); end';
    needs_grant boolean;
begin
    if tag = 'CREATE TABLE' and strpos(statement, E'\nINHERITS (') > 0 then
        perform synapsedb.copy_statement(s.tag, s.query, role, extension, settings, path) from synapsedb.with_column_order(statement) s;
        if found then
            return;
        end if;
    end if;
    if tag = 'CREATE EXTENSION' then
        statement := concat(statement, synapsedb.extension_version_clause(extension));
    end if;
    role := coalesce((select pg_get_userbyid(extowner) from pg_extension where extname = extension), role, current_user);
    -- These commands need CREATE on the database, which has its default privileges on the other nodes until the copy ends.
    needs_grant := tag in ('CREATE EXTENSION', 'CREATE PUBLICATION') and exists (select from pg_authid r, pg_database
        where rolname = role and datname = current_database() and not rolsuper and r.oid <> datdba);
    if needs_grant then
        perform synapsedb.tell_statement('GRANT',
            format('do %L', format(on_database, 'grant create on database %I to %I', role)), current_user);
    end if;
    perform synapsedb.tell_ddl(json_build_object('tag', tag, 'query', statement, 'ordinal', 1, 'whole', true, 'role', role,
        'search_path', path,
        'settings', settings || jsonb_build_object('synapsedb.creator', (select node::text from synapsedb.node),
            'synapsedb.ordinary_role', (not pg_has_role(role::name, 10::oid, 'usage'))::text))::text);
    if needs_grant then
        perform synapsedb.tell_statement('REVOKE',
            format('do %L', format(on_database, 'revoke create on database %I from %I', role)), current_user);
    end if;
end
$statement$;

create or replace function synapsedb.copy_database_rows() returns void language plpgsql
set search_path = pg_catalog, pg_temp as $rows$
declare
    relation regclass;
    state record;
begin
    for relation in select synapsedb.copied_relations('r') loop
        -- The script of an extension may have filled the table.
        if exists (select from pg_depend where (classid, objid, deptype) = ('pg_class'::regclass, relation, 'e') and refobjid > 16383) then
            perform synapsedb.publish_discard(relation);
        end if;
        perform synapsedb.publish_rows(relation, null);
    end loop;
    for relation in select synapsedb.copied_relations('S') loop
        execute format('select last_value, is_called from %s', relation) into state;
        perform synapsedb.tell_statement('ALTER SEQUENCE', format('select synapsedb.continue_sequence(%L, %L, %s)',
            relation, state.last_value, (select node from synapsedb.node)), current_user)
        from pg_sequence where seqrelid = relation and (state.is_called or state.last_value <> seqstart);
    end loop;
end
$rows$;

-- Follows all definitions, because pg_dump defines a view that groups by a primary key only after that key.
create or replace function synapsedb.copy_view_rows() returns void language plpgsql
set search_path = pg_catalog, pg_temp as $views$
declare
    relation regclass;
begin
    for relation in select oid from synapsedb.copied_relations('m') r join pg_class on oid = r
        where relispopulated and not exists (select from pg_depend where (classid, objid, deptype) = ('pg_class'::regclass, r, 'e'))
    loop
        perform synapsedb.tell_statement('ALTER TABLE', format('select synapsedb.set_view_writable(%L, true)', relation), current_user);
        perform synapsedb.publish_rows(relation, null);
        perform synapsedb.tell_statement('ALTER TABLE', format('select synapsedb.set_view_writable(%L, false)', relation), current_user);
    end loop;
end
$views$;

-- Runs on the other nodes: moves a copied sequence above the value that it has on its creator.
create or replace function synapsedb.continue_sequence(relation regclass, value bigint, creator integer) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $continue$
begin
    delete from synapsedb.sequence where sequence = relation;
    perform setval(relation, value);
    perform synapsedb.place_sequence_of(relation, creator);
end
$continue$;

create or replace function synapsedb.end_database_copy() returns void language plpgsql
set search_path = pg_catalog, pg_temp as $end$
begin
    perform synapsedb.publish_large_object(oid) from pg_largeobject_metadata;
    perform synapsedb.tell_statement('ALTER TABLE', format('select synapsedb.set_distribution(%L, %L)', relation, key), current_user)
    from synapsedb.distributed_tables;
    update synapsedb.additional_database set has_contents = true;
    perform synapsedb.settle_globals(true, false);
    perform synapsedb.publish_copy_boundary('end', 'ALTER TABLE', 'update synapsedb.additional_database set has_contents = true');
end
$end$;

-- Whether pg_dump's definitions, contents_digest() and sequence_states() cover everything in the database.
create or replace function synapsedb.can_be_cloned() returns boolean language plpgsql stable
set search_path = pg_catalog, pg_temp as $can$
begin
    return not (exists (select from pg_largeobject_metadata) or exists (select from synapsedb.distribution)
        or exists (select from pg_event_trigger where evtname !~ '^!?synapsedb_')
        or exists (select from pg_index where not indisvalid)
        or exists (select from pg_class where relpersistence = 'u' and relkind in ('r', 'S') and relnamespace <> 'synapsedb'::regnamespace));
end
$can$;

-- Two copies of a template on one server have the same definitions if this value is equal, because a copy keeps the position
-- and the xmin of each catalog row.
create or replace function synapsedb.catalog_fingerprint() returns text language plpgsql stable
set search_path = pg_catalog, pg_temp as $fingerprint$
declare
    catalog regclass;
    part text;
    result text := array(select (oid, rolname)::text from pg_authid union all select (oid, spcname)::text from pg_tablespace order by 1);
begin
    for catalog in select oid from pg_class
        where relnamespace = 'pg_catalog'::regnamespace and oid < 16384 and relkind = 'r' and not relisshared
            and relname not in ('pg_statistic', 'pg_statistic_ext_data', 'pg_largeobject') order by oid
    loop
        continue when pg_relation_size(catalog) = 0;
        execute format('select bit_xor(hashtidextended(ctid, xmin::text::bigint)) from %s', catalog) into part;
        result := concat(result, ' ', catalog, ' ', part);
    end loop;
    return result;
end
$fingerprint$;

-- A digest of the given definitions, the versions of the extensions and all copied rows; null unless can_be_cloned().
create or replace function synapsedb.contents_digest(definitions text) returns text language plpgsql
set search_path = pg_catalog, pg_temp as $digest$
declare
    parts text[] := array(select (extname, extversion)::text from pg_extension where oid <> 16383 order by extname);
    relation regclass;
    is_view boolean;
    role oid;
    query text;
    part text;
begin
    if not synapsedb.can_be_cloned() then
        return null;
    end if;
    for relation, is_view in select oid, relkind = 'm' from pg_class
        where oid in (select synapsedb.copied_relations('r') union all select synapsedb.copied_relations('m')) and relispopulated
        order by oid::regclass::text collate "C"
    loop
        role := synapsedb.role_for(array[relation], is_view);
        query := format('select pg_catalog.sum(pg_catalog.hashtextextended(pg_catalog.concat(row(t.*)) collate pg_catalog."C", 0::bigint))'
            '::pg_catalog.text from only %s t', relation);
        if role is null then
            execute query into part;
        else
            select r.digest into part
            from synapsedb.call_as(role, synapsedb.scan_search_path(relation, null), query, 'digest text') as r (digest text);
        end if;
        parts := parts || concat(relation, ' ', part);
    end loop;
    return encode(sha256(textsend(definitions || parts::text)), 'hex');
end
$digest$;

-- The values of the sequences that have been used, by name.
create or replace function synapsedb.sequence_states() returns jsonb language plpgsql
set search_path = pg_catalog, pg_temp as $states$
declare
    relation regclass;
    state record;
    pairs text[] := '{}';
begin
    for relation in select synapsedb.copied_relations('S') loop
        execute format('select last_value, is_called from %s', relation) into state;
        if state.is_called or state.last_value <> (pg_sequence_parameters(relation)).start_value then
            pairs := pairs || array[relation::text, state.last_value::text];
        end if;
    end loop;
    return jsonb_object(pairs);
end
$states$;

-- Runs on the other nodes in a copy of their own template that has the creator's contents_digest(). Places the sequences as the
-- initial transaction would. The apply worker then runs only the first and the last statement of that transaction.
create or replace function synapsedb.accept_clone(creator integer, sequences jsonb) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $accept$
declare
    relation regclass;
begin
    for relation in select synapsedb.copied_relations('S') loop
        perform setval(relation, coalesce((sequences ->> relation::text)::bigint, (pg_sequence_parameters(relation)).start_value),
            sequences ? relation::text);
        perform synapsedb.place_sequence_of(relation, creator);
    end loop;
    update synapsedb.additional_database set is_cloned = true;
end
$accept$;

revoke all on function synapsedb.can_be_cloned(), synapsedb.catalog_fingerprint(), synapsedb.contents_digest(text),
    synapsedb.sequence_states(), synapsedb.accept_clone(integer, jsonb) from public;
revoke all on function synapsedb.set_database_owner(name), synapsedb.begin_database_copy(),
    synapsedb.definition_tables(text, oid, oid), synapsedb.definition_search_path(text, text, oid, oid),
    synapsedb.extension_version_clause(text), synapsedb.with_column_order(text), synapsedb.copy_database_rows(),
    synapsedb.copy_statement(text, text, text, text, jsonb, text), synapsedb.publish_copy_boundary(text, text, text),
    synapsedb.copy_view_rows(), synapsedb.continue_sequence(regclass, bigint, integer), synapsedb.end_database_copy() from public;
