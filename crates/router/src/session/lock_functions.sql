-- The functions that may acquire an advisory lock, directly or through other functions.
select from pg_catalog.set_config('jit', 'off', true);
with recursive source as materialized (
    select p.proname::pg_catalog.text as name,
        pg_catalog.lower(coalesce(pg_catalog.pg_get_function_sqlbody(p.oid), p.prosrc)) as code
    from pg_catalog.pg_proc p
    join pg_catalog.pg_namespace n on n.oid operator(pg_catalog.=) p.pronamespace
    where p.oid operator(pg_catalog.>=) 16384::pg_catalog.oid
        and n.nspname operator(pg_catalog.<>) all ('{synapsedb,pg_synapsedb}')
),
locking (name) as (
    select name from source
    where code operator(pg_catalog.~) 'pg_(try_)?advisory_(xact_)?lock(_shared)?"?[[:space:]]*[(]'
    union
    select source.name from locking
    join source on pg_catalog.strpos(source.code, pg_catalog.lower(locking.name)) operator(pg_catalog.>) 0
    where source.code operator(pg_catalog.~) pg_catalog.concat('[[:<:]]',
        pg_catalog.regexp_replace(pg_catalog.lower(locking.name), '[^a-z0-9_]', '.', 'g'), '"?[[:space:]]*[(]')
)
select name from locking
