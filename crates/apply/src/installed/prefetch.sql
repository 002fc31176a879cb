-- Describes the index lookups with which the agent's superuser can prefetch a table's pages without running user code
-- (docs/decisions/086-prefetching.md).

-- The type in which a column's values are passed: a built-in type or an enum without casts, below any domains. Otherwise null.
create or replace function synapsedb.prefetch_type(type oid) returns oid
language plpgsql stable set search_path = pg_catalog, pg_temp as $type$
begin
    return (
        select case
            when t.typtype = 'd' then synapsedb.prefetch_type(t.typbasetype)
            when t.typtype = 'e' then case when synapsedb.is_plain_type(t.oid) then t.oid end
            when t.oid < 16384 and t.typtype <> 'c' and t.typarray <> 0 then t.oid end
        from pg_type t where t.oid = prefetch_type.type);
end
$type$;

-- A JSON array with the key columns of each usable index, starting with the index that best identifies a row. Null if there is
-- none, or if the planner could run user code: it simplifies the expressions of all indexes and statistics objects. It ignores
-- checks and partition bounds while constraint_exclusion is off. Volatile, so that it sees what was committed during a lock wait.
create or replace function synapsedb.prefetch_indexes(relation oid) returns text
language plpgsql volatile set search_path = pg_catalog, pg_temp as $indexes$
begin
    if not exists (select from pg_class where oid = relation and relkind = 'r') or synapsedb.calls_user_code((
        select string_agg(expression, ' ') from (
            select indexprs::text from pg_index where indrelid = relation
            union all
            select indpred::text from pg_index where indrelid = relation
            union all
            select stxexprs::text from pg_statistic_ext
            where stxrelid = relation and stxnamespace <> 'pg_synapsedb'::regnamespace
        ) stored (expression)))
    then
        return null;
    end if;
    return (
        select json_agg(key.columns order by i.indisprimary desc, i.indisunique desc, i.indexrelid)
        from pg_index i, lateral (
            select json_agg(json_build_object('name', a.attname, 'array_type', t.typarray::bigint,
                'enum_type', case when t.typtype = 'e' then t.oid::regtype::text end,
                'collation', nullif(i.indcollation[n], 0)::regcollation::text) order by n) as columns
            from generate_series(0, i.indnkeyatts - 1) n
            join pg_attribute a on a.attrelid = relation and a.attnum = i.indkey[n]
            join pg_type t on t.oid = synapsedb.prefetch_type(a.atttypid)
            where i.indclass[n] < 16384
            having count(*) = i.indnkeyatts) key
        where i.indrelid = relation and i.indisvalid and i.indpred is null
            and (select amname in ('btree', 'hash') from pg_am where oid = (select relam from pg_class where oid = i.indexrelid)));
end
$indexes$;

-- Raises an error unless a table's indexes are as described. The argument is the description's digest followed by the table's name.
create or replace function synapsedb.check_prefetch(expected text) returns boolean
language plpgsql volatile set search_path = pg_catalog, pg_temp as $check$
declare
    relation constant regclass := substr(expected, 33);
begin
    -- A reader's lock does not exclude CREATE INDEX, which could add an expression before the statement is planned.
    execute format('lock table only %s in row exclusive mode', relation);
    if md5(synapsedb.prefetch_indexes(relation)) is distinct from left(expected, 32) then
        raise exception 'the definition of table % has changed since the statement was built', relation using errcode = 'SY001';
    end if;
    return true;
end
$check$;

-- Guards a statement in the same way as pg_synapsedb.plain_table; see user_code.sql.
do $domain$
begin
    if to_regtype('pg_synapsedb.prefetched_table') is null then
        create domain pg_synapsedb.prefetched_table as text check (synapsedb.check_prefetch(value));
    end if;
end
$domain$;

revoke all on function synapsedb.prefetch_type(oid), synapsedb.prefetch_indexes(oid), synapsedb.check_prefetch(text) from public;
