-- Warns the client of DDL after which other nodes can store other values. Values travel in their text form, and the
-- output functions of some types lose information on the origin. Earlier releases accepted all of these statements.

-- A type and the types that it consists of. `is_nested` is true inside an array, a composite type or a range.
create or replace function synapsedb.type_parts(type oid) returns table (part oid, is_nested boolean)
language plpgsql rows 2 set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
set plan_cache_mode = force_generic_plan as $parts$
begin
    return query with recursive used (id, nested) as (
        select type, false
        union
        select inner_type, nested or place > 1 from used, unnest((
            select array[typbasetype, typelem]
                || array(select atttypid from pg_attribute where attrelid = typrelid and attnum > 0)
                || array(select rngsubtype from pg_range where t.oid in (rngtypid, rngmultitypid))
            from pg_type t where t.oid = id)) with ordinality p (inner_type, place)
        where inner_type <> 0)
        table used;
end
$parts$;

-- What the text form of a type loses; null if it is exact.
create or replace function synapsedb.text_form_loss(type oid) returns text
language plpgsql set search_path = pg_catalog, pg_temp as $loss$
begin
    return (select loss from synapsedb.type_parts(type), lateral (
        select case (select proname from pg_proc where oid = (select typoutput from pg_type where oid = part))
            when 'xml_out' then 'xml loses the default XML declaration and a leading newline'
            when 'tsqueryout' then 'tsquery loses redundant parentheses, which affects comparisons'
            when 'seg_out' then 'seg loses all digits after the sixth' end) l (loss)
        where loss is not null limit 1);
end
$loss$;

-- The objects of the running statement, including the members of its extension.
create or replace function synapsedb.command_objects() returns table (class oid, object oid)
language plpgsql rows 2 set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $objects$
declare
    extension oid;
begin
    for class, object in select distinct classid, objid from pg_event_trigger_ddl_commands() loop
        extension := case when class = 'pg_extension'::regclass then object else extension end;
        return next;
    end loop;
    if extension is not null then
        return query select classid, objid from pg_depend
            where (refclassid, refobjid, deptype) = ('pg_extension'::regclass, extension, 'e');
    end if;
end
$objects$;

-- `target` is a table, a materialized view or a composite type. A partition's parent has caused the warning already.
create or replace function synapsedb.warn_of_inexact_column(target oid, number smallint) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $warn$
declare
    loss constant text := synapsedb.text_form_loss(atttypid) from pg_attribute
        where (attrelid, attnum) = (target, number) and attgenerated <> 'v';
begin
    if loss is null then
        return;
    elsif exists (select from pg_class c where oid = target and not relispartition and case
        when relkind in ('r', 'p', 'm') and relpersistence = 'p' then true
        else exists (select from pg_class
            where oid = any (synapsedb.tables_of_type(c.reltype)) and relpersistence = 'p') end)
    then
        raise warning 'values of % can differ on other nodes', pg_describe_object('pg_class'::regclass, target, number)
            using detail = format('Values are replicated in their text form, in which type %s.', loss),
                hint = 'If the exact form of the values matters, store them as text.';
    end if;
end
$warn$;

-- Examines the columns of new relations, those in `changes`, and those of a table that has become `logged`. Returns
-- true, so that the caller needs no PERFORM.
create or replace function synapsedb.warn_of_inexact_columns(tag text, changes json, logged oid) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
set plan_cache_mode = force_generic_plan as $warn$
begin
    if logged is not null then
        perform synapsedb.warn_of_inexact_column(attrelid, attnum) from pg_attribute
        where attrelid = logged and attnum > 0;
    elsif changes is not null then
        perform synapsedb.warn_of_inexact_column(relation, number) from synapsedb.changed_columns(changes)
        where old_type is distinct from new_type;
    elsif tag in ('CREATE TABLE', 'CREATE TABLE AS', 'SELECT INTO', 'CREATE MATERIALIZED VIEW', 'CREATE SCHEMA',
        'CREATE EXTENSION', 'ALTER EXTENSION')
    then
        perform synapsedb.warn_of_inexact_column(object, number) from synapsedb.command_objects(), unnest(array(
            select attnum from pg_attribute where attrelid = object and case
                when atttypid >= 16384 or atttypid = any ('{xml, xml[], tsquery, tsquery[]}'::regtype[])
                then synapsedb.is_own_xid(xmin) end)) number
        where class = 'pg_class'::regclass;
    end if;
    return true;
end
$warn$;

-- input_type() reaches a type's input function through a string type from which no cast function exists.
create or replace function synapsedb.warn_of_string_casts() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $warn$
declare
    strings constant regtype[] := '{text, varchar, bpchar}';
    target regtype;
begin
    for target in
        select distinct c.casttarget from synapsedb.command_objects() join pg_cast c on c.oid = object
        where class = 'pg_cast'::regclass and c.castsource = any (strings) and synapsedb.is_own_xid(c.xmin)
            and cardinality(strings) = (select count(*) from pg_cast
                where castsource = any (strings) and casttarget = c.casttarget and castmethod = 'f' and oid >= 16384)
    loop
        raise warning 'values of type % can differ on other nodes', target
            using detail = 'Values are replicated in their text form, and the type has cast functions from text, '
                    'character varying and character. Other nodes can therefore call the cast from text.',
                hint = 'Drop one of the three casts, or ensure that the cast from text restores the type''s output.';
    end loop;
end
$warn$;

revoke all on function synapsedb.type_parts(oid), synapsedb.text_form_loss(oid), synapsedb.command_objects(),
    synapsedb.warn_of_inexact_column(oid, smallint), synapsedb.warn_of_inexact_columns(text, json, oid),
    synapsedb.warn_of_string_casts() from public;
