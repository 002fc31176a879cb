-- Whether users have created no schema, and nothing in the schema public.
select not exists (select from pg_catalog.pg_namespace where oid >= 16384 and nspname !~ '^(pg_.*|synapsedb|pglogical)$')
    and not exists (select from pg_catalog.pg_depend where (refclassid, refobjid) = ('pg_catalog.pg_namespace'::regclass, 2200))
