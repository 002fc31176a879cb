-- Finds the values that a statement has computed once: a partition bound, or the value of a new column in the existing rows. The
-- publisher puts them into the statement. They are printed in a form that is exact under any settings.

create or replace function synapsedb.partition_bound(relation oid) returns text language plpgsql strict
set search_path = pg_catalog, pg_temp set datestyle = iso set extra_float_digits = 3 set standard_conforming_strings = on as $bound$
begin
    return (select pg_get_expr(relpartbound, oid) from pg_class where oid = relation);
end
$bound$;

-- The statement that gives a column the default that it has on this node.
create or replace function synapsedb.default_statement(relation regclass, number smallint) returns text language sql
set search_path = pg_catalog, pg_temp set datestyle = iso set extra_float_digits = 3 as $default$
    select format('alter table only %s alter column %I %s', relation, a.attname,
        coalesce('set default ' || pg_get_expr(d.adbin, d.adrelid), 'drop default'))
    from pg_attribute a left join pg_attrdef d on (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
    where (a.attrelid, a.attnum) = (relation, number)
$default$;

-- The values of the columns that were added without a rewrite, by name, and the statements that restore their real defaults.
create or replace function synapsedb.initial_values(tag text, changes json, source text, out computed jsonb, out afterwards text)
language plpgsql set search_path = pg_catalog, pg_temp set datestyle = iso set extra_float_digits = 3
set enable_seqscan = off set jit = off set plan_cache_mode = force_generic_plan
set enable_hashjoin = off set enable_mergejoin = off as $initial$
declare
    added record;
begin
    for added in
        select c.name, array_agg(distinct array_to_string(a.attmissingval, '')) as results
        from synapsedb.changed_columns(changes) c
        join pg_attribute a on (a.attrelid, a.attnum) = (c.relation, c.number)
        where c.is_new and not (c.is_rewritten or c.is_generated or c.is_identity)
            and (select relkind = 'r' and relpersistence = 'p' from pg_class where oid = c.relation)
            and case when c.expression is null then a.atthasmissing
                -- The stored default is not the one that was evaluated if a later subcommand has replaced it.
                else not synapsedb.tree_has_only_nodes(c.expression, 'CONST|FUNCEXPR|OPEXPR|RELABELTYPE|ARRAY(EXPR)?|COERCETODOMAIN')
                    or not synapsedb.has_only_immutable_calls(c.expression)
                    or tag <> 'ALTER TYPE' and (octet_length(source) > 10000 or source ~* 'set.*default'
                        or synapsedb.has_clock_literal(source)) end
        group by c.name
    loop
        if cardinality(added.results) > 1 or tag = 'ALTER TYPE' then
            raise exception 'cannot replicate the values that new column "%" has in existing rows', added.name
                using errcode = 'feature_not_supported',
                detail = case tag when 'ALTER TYPE' then 'The default of its domain is not immutable.'
                    else 'Its default is not volatile, but returned different values for different tables.' end
                    || ' The statement was rolled back.',
                hint = 'Add the column without a default, then set the default and update the rows.';
        end if;
        computed := coalesce(computed, '{}') || jsonb_build_object(added.name, added.results[1]);
    end loop;
    if computed is not null then
        select string_agg(synapsedb.default_statement(c.relation, c.number), '; ') into afterwards
            from synapsedb.changed_columns(changes) c
            where c.is_new and computed ? c.name and (select relpersistence <> 't' from pg_class where oid = c.relation);
    end if;
end
$initial$;

revoke all on function synapsedb.partition_bound(oid), synapsedb.default_statement(regclass, smallint),
    synapsedb.initial_values(text, json, text) from public;
