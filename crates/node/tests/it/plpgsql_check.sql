-- The errors that plpgsql_check finds in the routines of schema synapsedb. Changes nothing.
begin;
set local session_replication_role = replica;
create extension plpgsql_check schema public;

select p.oid::regprocedure, e.lineno, e.message
from pg_proc p
cross join lateral public.plpgsql_check_function_tb(p.oid::regprocedure,
    -- A trigger function for users' tables must accept any table.
    case when p.prorettype = 'trigger'::regtype
        then coalesce((select min(tgrelid) from pg_trigger where tgfoid = p.oid), 'synapsedb.node'::regclass)
        else 0 end::regclass,
    fatal_errors => false) e
where p.pronamespace = 'synapsedb'::regnamespace and p.prolang = (select oid from pg_language where lanname = 'plpgsql')
    and e.level = 'error'
    -- The columns of a dynamic query are unknown.
    and not (e.message like 'record "%" is not assigned yet' and p.prosrc ~ '\mexecute\M')
    -- The check evaluates a function that only an event trigger can call.
    and e.sqlstate <> '39P03'
    -- These objects belong to optional extensions.
    and e.message !~ '^schema "(cron|pglogical)"|^function pg_synapsedb\.dblink' and p.proname <> 'guard_cron_run'
order by p.proname, e.lineno;

rollback;
