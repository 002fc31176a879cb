-- The names of the routines that may set the commit scope and of their callers, in lower case and separated by spaces.
-- "?" precedes a routine that only computes the name of a parameter, which its caller may supply.
-- "*" if a statement can reach one of them without naming it, through a trigger or a view for example.
with recursive routine as materialized (
    select oid, pg_catalog.lower(proname::pg_catalog.text) as name,
        pg_catalog.regexp_replace(pg_catalog.lower(coalesce(pg_catalog.pg_get_function_sqlbody(oid), prosrc)),
            'current_setting[[:space:]]*[(][^)]*[)]', '', 'g') as body
    from pg_catalog.pg_proc
    where oid operator(pg_catalog.>=) 16384::pg_catalog.oid
        and pronamespace operator(pg_catalog.<>) coalesce(pg_catalog.to_regnamespace('synapsedb')::pg_catalog.oid, 0)
), computing as (
    select oid, name from routine
    where body operator(pg_catalog.~) 'set_config[[:space:]]*[(](?![[:space:]]*''[^'']*''(::text)?[[:space:]]*,)'
    union
    select routine.oid, routine.name from computing
    join routine on pg_catalog.strpos(routine.body, computing.name) operator(pg_catalog.>) 0
), setter as (
    select oid, name from routine
    where body operator(pg_catalog.~~) '%commit_scope%'
        or body operator(pg_catalog.~) '''synapsedb[.](''|commit)' and oid operator(pg_catalog.=) any (select oid from computing)
    union
    select routine.oid, routine.name
    from setter join routine on pg_catalog.strpos(routine.body, setter.name) operator(pg_catalog.>) 0
)
select case
    when pg_catalog.count(*) operator(pg_catalog.>) 500
        or pg_catalog.bool_or(name operator(pg_catalog.!~) '^[a-z0-9_]+$' or exists (
            select from pg_catalog.pg_depend
            where refclassid operator(pg_catalog.=) 'pg_catalog.pg_proc'::pg_catalog.regclass
                and refobjid operator(pg_catalog.=) setter.oid and classid operator(pg_catalog.<>) refclassid))
    then '*'
    else pg_catalog.concat(pg_catalog.string_agg(name, ' '), (
        select pg_catalog.string_agg(pg_catalog.concat(' ?', name), '') from (select name from computing limit 400) as first))
end
from setter
