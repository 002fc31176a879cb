-- ALTER TABLE ... ADD COLUMN id serial, or with a default such as random(), gives every row a value, and every node would give its
-- own. The node where the statement runs tells its values behind it, and the others take them. A row is known by its primary
-- key, or without one by all that it held before; equal rows by their number.

-- What was told of the rows of a table, until all has come.
create unlogged table if not exists synapsedb.told_value (
    number bigint not null,
    known_by text[],
    given text[]
);

-- A column in the text form of its type, of which a cast would keep less.
create or replace function synapsedb.texts_of(columns name[]) returns text language sql immutable set search_path = pg_catalog, pg_temp as $texts$
    select 'array[' || string_agg(format('case when %1$I is not null then format(''%%s'', %1$I) end', name), ', ' order by place) || ']::text[]'
    from unnest(columns) with ordinality c (name, place)
$texts$;

create or replace function synapsedb.tell_values(relation oid) returns void language plpgsql
set search_path = pg_catalog, pg_temp set datestyle = iso set intervalstyle = postgres set timezone = utc set extra_float_digits = 3
set bytea_output = hex as $tell$
declare
    given name[];
    known_by name[];
    rows text;
    query text;
    role constant oid := synapsedb.role_for(array[relation::regclass], false);
begin
    select array_agg(attname order by attnum) filter (where synapsedb.is_own_xid(xmin) and attgenerated = ''),
        array_agg(attname order by attnum) filter (where not synapsedb.is_own_xid(xmin) and attgenerated = '')
        into given, known_by
        from pg_attribute where attrelid = tell_values.relation and attnum > 0 and not attisdropped;
    known_by := coalesce((select array_agg(a.attname order by a.attnum) from pg_index i
        join pg_attribute a on a.attrelid = i.indrelid and a.attnum = any (i.indkey)
        where i.indrelid = tell_values.relation and i.indisprimary having bool_and(a.attname = any (known_by))), known_by);
    if given is null or known_by is null then
        return;
    end if;
    query := format('select json_agg(json_build_array(number, known_by, given))::text
        from (select row_number() over (partition by %1$s order by ctid) as number, %1$s as known_by, %2$s as given,
            (row_number() over () - 1) / 500 as part from only %3$s) told group by part order by part',
        synapsedb.texts_of(known_by), synapsedb.texts_of(given), relation::regclass);
    -- This is the user's own session, which needs no cleanup after the user's code.
    if role is not null then
        query := format('select * from synapsedb.call_as(%s, null, %L, ''rows text'') as r (rows text)', role, query);
    end if;
    for rows in execute query loop
        perform synapsedb.tell_statement('ALTER TABLE', format('select synapsedb.hear_values(%L)', rows), current_user);
    end loop;
    if rows is not null then
        perform synapsedb.tell_statement('ALTER TABLE',
            format('select synapsedb.take_values(%L, %L, %L)', relation::regclass, known_by, given), current_user);
    end if;
end
$tell$;

-- Puts a statement into the stream, which the other nodes run as the role.
drop function if exists synapsedb.tell_statement(text, text);
create or replace function synapsedb.tell_statement(tag text, statement text, role name) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $tell$
begin
    perform synapsedb.tell_ddl(json_build_object('tag', tag, 'query', statement, 'ordinal', 1, 'whole', true,
        'role', role, 'search_path', 'pg_catalog, pg_temp',
        'settings', json_build_object('synapsedb.ordinary_role', (not pg_has_role(role, 10::oid, 'usage'))::text))::text);
end
$tell$;

-- Puts a payload into the stream; answers its number.
create or replace function synapsedb.tell_ddl(payload text) returns bigint language plpgsql
set search_path = pg_catalog, pg_temp as $tell$
declare
    entry bigint;
    place tid;
    is_coordinated constant boolean := synapsedb.require_ddl_lock();
begin
    insert into synapsedb.ddl (id, payload) overriding system value values (synapsedb.entry_number(), tell_ddl.payload)
        returning id, ctid into entry, place;
    delete from synapsedb.ddl where ctid = place;
    return entry;
end
$tell$;

create or replace function synapsedb.hear_values(rows json) returns void language sql set search_path = pg_catalog, pg_temp as $hear$
    insert into synapsedb.told_value
        select (r ->> 0)::bigint, array(select json_array_elements_text(r -> 1)), array(select json_array_elements_text(r -> 2))
        from json_array_elements(rows) r
$hear$;

-- Gives the rows that the other node had the values that it has given. Rows that it had not seen keep those of this node.
create or replace function synapsedb.take_values(relation regclass, known_by name[], given name[]) returns void language plpgsql
set search_path = pg_catalog, pg_temp set datestyle = iso set intervalstyle = postgres set timezone = utc set extra_float_digits = 3
set bytea_output = hex set enable_hashjoin = on set enable_seqscan = on as $take$
declare
    columns text;
    taken text;
    defaults text;
    definitions text;
    statement text;
begin
    select string_agg(quote_ident(a.attname), ', ' order by a.attnum),
        string_agg(format('%I %s', a.attname, format_type(a.atttypid, a.atttypmod)), ', ' order by a.attnum),
        string_agg(case when a.attname = any (given) then format('v.given[%s]::%s as %I', array_position(given, a.attname),
            format_type(a.atttypid, a.atttypmod), a.attname) else format('m.%I', a.attname) end, ', ' order by a.attnum),
        string_agg(format('%I = default', a.attname), ', ') filter (where a.attname = any (given)
            and (a.attidentity <> '' or pg_get_expr(d.adbin, d.adrelid) like 'nextval(%'))
        into columns, definitions, taken, defaults
        from pg_attribute a left join pg_attrdef d on (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
        where a.attrelid = relation and a.attnum > 0 and not a.attisdropped and a.attgenerated = '';
    -- The statements may run as the table's owner, who can neither read told_value nor necessarily create temporary tables.
    create temporary table synapsedb_given as select * from synapsedb.told_value;
    execute format('create temporary table synapsedb_taken (synapsedb_place tid, %s)', definitions);
    grant select, insert on pg_temp.synapsedb_given, pg_temp.synapsedb_taken to public;
    foreach statement in array array[
        format('insert into pg_temp.synapsedb_taken select m.synapsedb_place, %s
            from (select t.*, t.ctid as synapsedb_place, %s as synapsedb_known,
                row_number() over (partition by %s order by ctid) as synapsedb_number from only %s t) m
            join pg_temp.synapsedb_given v on v.known_by = m.synapsedb_known and v.number = m.synapsedb_number',
            taken, synapsedb.texts_of(known_by), synapsedb.texts_of(known_by), relation),
        -- Gone and come again: while they are exchanged, two rows would have the same value.
        format('delete from only %s t using pg_temp.synapsedb_taken n where t.ctid = n.synapsedb_place', relation),
        -- Numbers that were drawn here may be those that were given there.
        format('update only %s set ', relation) || defaults,
        format('insert into %s (%s) overriding system value select %s from pg_temp.synapsedb_taken', relation, columns, columns)]
    loop
        continue when statement is null;
        -- A default is user code even in a table that has no other.
        perform from synapsedb.as_owner(array[relation::text], statement, null, statement like 'update %', true, null)
            as r (n bigint);
    end loop;
    drop table pg_temp.synapsedb_given, pg_temp.synapsedb_taken;
    perform synapsedb.finish_owner_code();
    -- Other lanes may have theirs in it: a TRUNCATE would wait for them.
    delete from synapsedb.told_value;
end
$take$;
revoke all on function synapsedb.tell_values(oid), synapsedb.tell_statement(text, text, name), synapsedb.tell_ddl(text), synapsedb.hear_values(json),
    synapsedb.take_values(regclass, name[], name[]), synapsedb.texts_of(name[]) from public;
