-- Copies a table's rows to the other nodes when the replication stream has not delivered them: after ALTER TABLE ... SET LOGGED,
-- and for the tables of uncaptured.sql and extension_scripts.sql. The rows travel as INSERT statements of limited size in the
-- current transaction, which must hold a lock that excludes writers.

-- The search_path for functions in indexes and constraints that do not qualify their names.
create or replace function synapsedb.table_search_path(relation regclass) returns text
language sql stable set search_path = pg_catalog, pg_temp as $path$
    select format('pg_catalog, %s, public, %s', relnamespace::regnamespace,
        coalesce(split_part(synapsedb.default_search_path(array[relation]), ', pg_fallback', 1), 'pg_temp')) from pg_class where oid = relation
$path$;

-- The same, preceded by the search_path of the DDL statement that causes the copy, if there is one.
create or replace function synapsedb.copy_search_path(relation regclass, ddl_path text) returns text
language sql stable set search_path = pg_catalog, pg_temp as $path$
    select concat('pg_catalog, ' || nullif(trim(ddl_path), '') || ', ', synapsedb.table_search_path(relation))
$path$;

drop function if exists synapsedb.publish_as_owner(regclass, text, text), synapsedb.publish_rows(regclass, text),
    synapsedb.publish_discard(regclass);

-- Has the other nodes run a statement on a table as its owner. If there is a condition, each node evaluates it first.
create or replace function synapsedb.publish_as_owner(relation regclass, statement text, condition text, ddl_path text default null)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $publish$
declare
    path constant text := synapsedb.copy_search_path(relation, ddl_path);
    owner name;
    is_restricted boolean;
begin
    select pg_get_userbyid(relowner), relforcerowsecurity
            or not (has_table_privilege(relowner, oid, 'insert') and has_table_privilege(relowner, oid, 'delete')
                and has_schema_privilege(relowner, relnamespace, 'usage'))
        into owner, is_restricted from pg_class where oid = relation;
    if is_restricted or condition is not null then
        perform synapsedb.tell_statement('ALTER TABLE', format(
            'select (select n from synapsedb.as_owner(array[%L], %L, null, true, false, %L) as r (n bigint)) where %s',
            relation, statement, path, coalesce(condition, 'true')), current_user);
    else
        -- Nodes of earlier releases can run this form too.
        perform synapsedb.tell_ddl(json_build_object('tag', 'ALTER TABLE', 'query', statement, 'ordinal', 1, 'whole', true,
            'role', owner, 'search_path', path,
            'settings', json_build_object('synapsedb.ordinary_role', (not pg_has_role(owner, 10::oid, 'usage'))::text))::text);
    end if;
end
$publish$;

-- With a `prefix`, that SQL precedes each statement, and no trigger or rule fires.
create or replace function synapsedb.publish_inserts(relation regclass, condition text, ddl_path text, prefix text) returns void language plpgsql
set search_path = pg_catalog, pg_temp set datestyle = iso set intervalstyle = postgres set extra_float_digits = 3
set bytea_output = hex set lc_monetary = 'C' as $publish$
declare
    -- The parse tree of a statement grows with the number of its values.
    bytes_max constant integer := 1024 * 1024;
    values_max constant integer := 20000;
    -- LOCK TABLE rejects a materialized view, which is therefore always read as its owner.
    role constant oid := synapsedb.role_for(array[relation], (select relkind = 'm' from pg_class where oid = relation));
    -- A plain INSERT could reject a row, or compute another value for it.
    is_exact constant boolean := prefix is not null
        or exists (select from synapsedb.generated_inputs(relation)) or synapsedb.has_skippable_checks(relation)
        or exists (select from pg_constraint where conrelid = relation and contype in ('c', 'n') and not convalidated);
    columns text;
    literals text;
    width integer;
    query text;
    rows refcursor;
    row_text text;
    is_last boolean;
    batch text[] := '{}';
    bytes bigint := 0;
begin
    select string_agg(quote_ident(attname), ', ' order by attnum),
        string_agg(format('format(''%%L'', %I)', attname), ', ' order by attnum), count(*)
        into columns, literals, width
        from pg_attribute where attrelid = relation and attnum > 0 and not attisdropped
            and (attgenerated = '' or is_exact and attgenerated = 's');
    query := format('select ''('' || array_to_string(array[%s]::text[], '','') || '')'' from only %s', literals, relation);
    if role is not null then
        query := format('select * from synapsedb.call_as(%s, %L, %L, ''row_text text'') as r (row_text text)',
            role, synapsedb.scan_search_path(relation, ddl_path), query);
    end if;
    -- A FOR loop would fetch 50 rows at a time, whatever their size.
    open rows no scroll for execute query;
    loop
        fetch rows into row_text;
        is_last := not found;
        if not is_last then
            batch := batch || row_text;
            bytes := bytes + octet_length(row_text);
        end if;
        if bytes >= bytes_max or cardinality(batch) * width >= values_max or is_last and bytes > 0 then
            query := case when width = 0 then format('insert into %s select from generate_series(1, %s)', relation, cardinality(batch))
                else format('insert into %s (%s) overriding system value values %s', relation, columns, array_to_string(batch, ','))
                end;
            if is_exact then
                perform synapsedb.tell_statement('ALTER TABLE', format('%sselect synapsedb.move_rows(%L, %L, %L) where %s', prefix,
                    relation, query, synapsedb.copy_search_path(relation, ddl_path), coalesce(condition, 'true')), current_user);
            else
                perform synapsedb.publish_as_owner(relation, query, condition, ddl_path);
            end if;
            batch := '{}';
            bytes := 0;
        end if;
        exit when is_last;
    end loop;
    close rows;
end
$publish$;

create or replace function synapsedb.publish_rows(relation regclass, condition text, ddl_path text default null) returns void
language sql set search_path = pg_catalog, pg_temp as 'select synapsedb.publish_inserts(relation, condition, ddl_path, null)';

-- Has the other nodes replace their rows with this node's. Where the statement `precondition` fails, they quarantine the replacement.
create or replace function synapsedb.publish_replacement(relation regclass, precondition text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $replace$
declare
    prefix constant text := format('%s; lock table only %s in access exclusive mode; ', precondition, relation);
begin
    perform synapsedb.tell_statement('ALTER TABLE', format('%sselect synapsedb.move_rows(%L, %L, %L)', prefix, relation,
        format('delete from only %s', relation), synapsedb.table_search_path(relation)), current_user);
    perform synapsedb.publish_inserts(relation, null, null, prefix);
end
$replace$;

-- The table that the current ALTER TABLE has changed to logged, if any. note_rewrite() sets the parameter, but so can any role.
create or replace function synapsedb.newly_logged() returns regclass language plpgsql set search_path = pg_catalog, pg_temp as $logged$
declare
    noted constant text := current_setting('synapsedb.logged', true);
begin
    perform set_config('synapsedb.logged', '', true);
    return (select c.oid from pg_event_trigger_ddl_commands() command join pg_class c on c.oid = command.objid
        where command.object_type = 'table' and c.oid::text = noted and c.relkind = 'r' and c.relpersistence = 'p' limit 1);
end
$logged$;

-- Has the other nodes discard the rows of their own unlogged table. TRUNCATE would be rejected if a foreign key references it.
create or replace function synapsedb.publish_discard(relation regclass, ddl_path text default null) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $discard$
begin
    perform synapsedb.tell_statement('ALTER TABLE', format('lock table only %s in access exclusive mode', relation), current_user);
    perform synapsedb.publish_as_owner(relation, format('delete from only %s', relation), null, ddl_path);
end
$discard$;

revoke all on function synapsedb.table_search_path(regclass), synapsedb.copy_search_path(regclass, text),
    synapsedb.publish_as_owner(regclass, text, text, text), synapsedb.publish_rows(regclass, text, text), synapsedb.newly_logged(),
    synapsedb.publish_inserts(regclass, text, text, text), synapsedb.publish_replacement(regclass, text),
    synapsedb.publish_discard(regclass, text) from public;
