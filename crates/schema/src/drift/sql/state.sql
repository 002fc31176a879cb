-- The major version; whether pending_ddl.sql and uncaptured.sql can run; and whether a change of an owner or of a role's name,
-- which is replicated by polling, has yet to be published or applied here.
select pg_catalog.current_setting('server_version_num')::integer / 10000,
    pg_catalog.to_regclass('synapsedb.pending_ddl') is not null,
    pg_catalog.to_regclass('synapsedb.uncaptured_relation') is not null,
    exists (select from synapsedb.given)
    or exists (
        select from synapsedb.global_agreed a join pg_catalog.pg_roles r on r.oid = a.object and r.rolname <> a.name
        where a.kind = 'role' and not exists (select from synapsedb.global_object g where (g.kind, g.name) = ('role', r.rolname)))
    or exists (
        select from synapsedb.global_object g
        join synapsedb.global_agreed a on (a.kind, a.name) = ('role', g.former_name)
        join pg_catalog.pg_roles r on r.oid = a.object and r.rolname = g.former_name
        where g.kind = 'role' and not exists (select from pg_catalog.pg_roles where rolname = g.name))
