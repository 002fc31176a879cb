-- Detects user code: anything that a statement on a table could run and that an ordinary role controls. Tables without user
-- code are read and written by the agent's superuser directly; see as_owner.sql for the others.
--
-- Objects with OIDs below 16384 came with the server. Only superusers can define base types and functions in C.

-- Whether only a superuser can attach code to the type. The owner of any other type can add constraints, attributes or casts
-- to it without locking the tables that use it.
create or replace function synapsedb.is_base_type(type oid) returns boolean
language plpgsql stable set search_path = pg_catalog, pg_temp as $base$
begin
    return type < 16384 or exists (
        select from pg_type t left join pg_type element on element.oid = t.typelem
        where t.oid = is_base_type.type and t.typtype = 'b' and coalesce(element.typtype, 'b') = 'b');
end
$base$;

-- Whether the type is an enum or an array of one.
create or replace function synapsedb.is_enum_type(type oid) returns boolean
language plpgsql stable set search_path = pg_catalog, pg_temp as $enum$
begin
    return exists (
        select from pg_type t left join pg_type element on element.oid = t.typelem
        where t.oid = is_enum_type.type and coalesce(element.typtype, t.typtype) = 'e');
end
$enum$;

-- Whether a value of the type can be converted without user code. For an enum or a domain, the result holds as long as the
-- caller has locked synapsedb.definition_lock. An array of a domain does not qualify: its input function runs the checks.
create or replace function synapsedb.is_plain_type(type oid) returns boolean
language plpgsql stable set search_path = pg_catalog, pg_temp as $plain$
declare
    described record;
begin
    if synapsedb.is_base_type(type) then
        return true;
    end if;
    select typtype, typbasetype, array[oid, typelem, typarray] as family into described from pg_type where oid = type;
    if not found or exists (select from pg_cast where castsource = any (described.family) or casttarget = any (described.family)) then
        return false;
    elsif described.typtype <> 'd' then
        return synapsedb.is_enum_type(type);
    end if;
    -- The signature names only one base type, and old rows may violate a check that is not valid. A skipped check hides its code.
    return not exists (select from pg_type where oid = described.typbasetype and typtype = 'd')
        and not exists (select from pg_constraint where contypid = type
            and (not convalidated or oid in (select id from synapsedb.skipped_check)))
        and synapsedb.is_plain_type(described.typbasetype) and not coalesce(synapsedb.calls_user_code(
        (select string_agg(conbin::text, ' ') from pg_constraint where contypid = type)), false);
end
$plain$;

-- Built-in functions count too unless they are immutable: a CHECK constraint may call pg_read_file() or query_to_xml().
-- pg_depend has no entries for them, so the stored expression is searched.
create or replace function synapsedb.calls_user_code(expression text) returns boolean
language plpgsql stable strict set search_path = pg_catalog, pg_temp
set standard_conforming_strings = on as $calls$
begin
    return synapsedb.hides_dependency(expression) or exists (
        select from synapsedb.tree_references(expression)
        where case
            when field in ('funcid', 'opfuncid') then not exists (
                select from pg_proc p join pg_language l on l.oid = p.prolang
                where p.oid = object and (p.oid < 16384 or l.lanname in ('c', 'internal'))
                    and (p.provolatile = 'i' or p.provolatile = 's' and (field = 'opfuncid' or p.proname = 'now')))
            when object < 16384 then false
            -- The planner may substitute an operator's negator or commutator.
            when field = 'opno' then not exists (
                select from pg_operator o join pg_roles r on r.oid = o.oprowner where o.oid = object and r.rolsuper)
            when field = 'vartype' then not synapsedb.is_plain_type(object)
            -- A conversion to a domain runs its checks.
            else not synapsedb.is_base_type(object) and not synapsedb.is_enum_type(object) end);
end
$calls$;

-- Whether a trigger with this function is one of settings_triggers.sql.
create or replace function synapsedb.is_settings_trigger(function oid) returns boolean
language plpgsql stable set search_path = pg_catalog, pg_temp as $is$
begin
    return function::regproc::text in ('synapsedb.capture_writer_settings', 'synapsedb.note_writer_setting',
        'synapsedb.fill_generated_columns');
end
$is$;

-- Null if the table has user code for a session with session_replication_role = replica. Otherwise a text that changes when a
-- column is added, whose default would be evaluated, or when the name of a column's type changes. Volatile, so that it sees
-- what was committed while the caller waited for its lock.
create or replace function synapsedb.guarded_signature(relation oid) returns text
language plpgsql volatile set search_path = pg_catalog, pg_temp as $signature$
begin
    return (
        select md5(concat(c.relnatts, ' ', (
            select string_agg(concat(format_type(t.oid, null), ' ' || format_type(nullif(t.typbasetype, 0), null)), ',' order by a.attnum)
            from pg_attribute a join pg_type t on t.oid = a.atttypid
            where a.attrelid = c.oid and a.attnum > 0 and a.atttypid >= 16384)))
        from pg_class c
        where c.oid = relation and c.relkind = 'r'
            and (c.relnamespace = 'synapsedb'::regnamespace
                or not exists (select from pg_trigger where tgrelid = relation and tgenabled in ('R', 'A')
                    and not (tgisinternal and (synapsedb.is_settings_trigger(tgfoid) or tgname = 'synapsedb_internal'))))
            and not exists (select from pg_rewrite where ev_class = relation and ev_enabled in ('R', 'A'))
            and not exists (select from pg_attribute
                where attrelid = relation and case when atttypid >= 16384 then not synapsedb.is_plain_type(atttypid) end)
            and not coalesce(synapsedb.calls_user_code((
                select string_agg(expression, ' ') from (
                    select conbin::text from pg_constraint where conrelid = relation
                    union all
                    select indexprs::text from pg_index where indrelid = relation
                    union all
                    select indpred::text from pg_index where indrelid = relation
                    union all
                    select stxexprs::text from pg_statistic_ext
                    where stxrelid = relation and stxnamespace is distinct from to_regnamespace('pg_synapsedb')
                    union all
                    select d.adbin::text from pg_attrdef d join pg_attribute a on (a.attrelid, a.attnum) = (d.adrelid, d.adnum)
                    where d.adrelid = relation and a.attgenerated <> ''
                    union all
                    select (select partexprs::text from pg_partitioned_table where partrelid = ancestor.relid)
                    from pg_partition_ancestors(relation) ancestor
                ) stored (expression))), false));
end
$signature$;

-- Like guarded_signature(), but null for a table with an enum or a domain. Only the apply worker's statements are safe with
-- those: they are built without literals of such types, and check the signature after they have waited for their locks.
create or replace function synapsedb.plain_signature(relation oid) returns text
language plpgsql volatile set search_path = pg_catalog, pg_temp as $signature$
begin
    return case when not exists (select from pg_attribute
        where attrelid = relation and case when atttypid >= 16384 then not synapsedb.is_base_type(atttypid) end)
    then synapsedb.guarded_signature(relation) end;
end
$signature$;

-- Raises an error unless a table still has a signature. The argument is the signature followed by the table's name.
create or replace function synapsedb.check_plain(expected text) returns boolean
language plpgsql volatile set search_path = pg_catalog, pg_temp as $check$
begin
    if synapsedb.guarded_signature(substr(expected, 33)::regclass) is distinct from left(expected, 32) then
        raise exception 'the definition of table % has changed since the statement was built', substr(expected, 33)
            using errcode = 'SY001';
    end if;
    return true;
end
$check$;

-- The schema for objects that the agent creates at run time. No role has privileges on it, and pg_dump skips schemas whose
-- names begin with pg_.
--
-- The apply worker's statements on tables without user code contain an array literal of the domain. The server checks such a
-- literal during parse analysis: after locking the table, before the rewriter and the planner can run user code, and again
-- whenever the table's definition changes. Executing a prepared statement does not repeat the check.
do $schema$
begin
    if to_regnamespace('pg_synapsedb') is null then
        perform set_config('allow_system_table_mods', 'on', true);
        create schema pg_synapsedb;
        perform set_config('allow_system_table_mods', 'off', true);
    end if;
    if to_regtype('pg_synapsedb.plain_table') is null then
        create domain pg_synapsedb.plain_table as text check (synapsedb.check_plain(value));
    end if;
end
$schema$;

revoke all on function synapsedb.is_base_type(oid), synapsedb.is_enum_type(oid), synapsedb.is_plain_type(oid),
    synapsedb.calls_user_code(text), synapsedb.guarded_signature(oid), synapsedb.plain_signature(oid), synapsedb.check_plain(text)
    from public;
