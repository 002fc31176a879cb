-- The columns of table $1.$2 whose values can contain a regclass or another object identifier type.
with recursive contained (name, type) as (
    select attname, atttypid from pg_catalog.pg_attribute where attrelid = synapsedb.relation_oid($1, $2) and attnum > 0
    union
    select name, pg_catalog.unnest((
        select array[typelem, typbasetype] || array(select atttypid from pg_catalog.pg_attribute where attrelid = typrelid)
        from pg_catalog.pg_type where oid = type))
    from contained)
select name::text from contained
where type = any ('{regclass, regcollation, regconfig, regdictionary, regnamespace, regoper, regoperator, regproc, regprocedure,
    regrole, regtype}'::pg_catalog.regtype[])
