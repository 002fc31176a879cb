-- Whether every role may write messages into the WAL, which is PostgreSQL's default, and whether a query can write without
-- naming a function: through a view, a policy, an operator, a cast, a domain, an aggregate or the notation row.function.
-- Third, whether the configuration sets the commit scope, or a routine names it or computes the name of a parameter.
-- Fourth, the same without the routines that do not mention the scope.
with functions as (
    select p.oid, p.provolatile = 'v' as is_volatile, l.lanname not in ('c', 'internal') as runs_sql, p.proargtypes,
        p.pronargs - p.pronargdefaults <= 1 as takes_one
    from pg_catalog.pg_proc p
    join pg_catalog.pg_language l on l.oid = p.prolang
    join pg_catalog.pg_namespace n on n.oid = p.pronamespace
    where p.oid >= 16384 and p.prokind = 'f' and n.nspname not in ('synapsedb', 'pg_synapsedb')
        and p.prorettype not in ('pg_catalog.trigger'::pg_catalog.regtype, 'pg_catalog.event_trigger'::pg_catalog.regtype)),
-- A function that is not volatile can call one that is.
writers as (
    select * from functions where is_volatile or runs_sql and exists (select from functions where is_volatile and runs_sql))
select (
    select coalesce(pg_catalog.bool_and(pg_catalog.has_function_privilege('public', p.oid, 'execute')), false)
    from pg_catalog.pg_proc as p
    where p.proname = 'pg_logical_emit_message' and p.pronamespace = 'pg_catalog'::pg_catalog.regnamespace
), exists (
    select from writers w join pg_catalog.pg_type t on t.oid = w.proargtypes[0]
    where w.takes_one and w.runs_sql and t.typtype in ('c', 'p')
) or exists (
    select from writers w
    join pg_catalog.pg_depend d on (d.refclassid, d.refobjid) = ('pg_catalog.pg_proc'::pg_catalog.regclass, w.oid)
    where case d.classid::pg_catalog.regclass::text
        -- The views of extensions that show statistics call volatile C functions.
        when 'pg_rewrite' then w.runs_sql or not exists (
            select from pg_catalog.pg_depend e where (e.classid, e.objid, e.deptype) = (d.refclassid, w.oid, 'e'))
        when 'pg_constraint' then exists (select from pg_catalog.pg_constraint c where c.oid = d.objid and c.contypid <> 0)
        else d.classid::pg_catalog.regclass::text in ('pg_policy', 'pg_operator', 'pg_cast', 'pg_proc') end),
coalesce(pg_catalog.current_setting('synapsedb.commit_scope', true), '') not in ('', 'local') or exists (
    select from pg_catalog.pg_proc p join pg_catalog.pg_namespace n on n.oid = p.pronamespace
    where p.oid >= 16384 and case when n.nspname not in ('synapsedb', 'pg_synapsedb') then
        p.prosrc ~* 'commit_scope|set_config\s*\((?!\s*''[^'']*''\s*,)'
        -- A body in SQL syntax is stored as a tree, in which set_config has this OID.
        or pg_catalog.strpos(p.prosqlbody::text, ':funcid 2078 ') > 0 end),
    coalesce(pg_catalog.current_setting('synapsedb.commit_scope', true), '') not in ('', 'local') or exists (
        select from pg_catalog.pg_proc p join pg_catalog.pg_namespace n on n.oid = p.pronamespace
        where p.oid >= 16384 and case when n.nspname not in ('synapsedb', 'pg_synapsedb') then
            case when pg_catalog.strpos(p.prosqlbody::text, ':funcid 2078 ') > 0
                then pg_catalog.pg_get_function_sqlbody(p.oid) else p.prosrc end ~* 'commit_scope|''synapsedb[.](''|commit)' end)
