-- Finds expressions that the other nodes evaluate again, and whose result depends on more than the row and the writer's settings.
-- They cause a warning at their DDL, and a finding of `synapsedb doctor`.

-- Whether the source of a function that is declared immutable visibly reads the clock, the session or a table.
create or replace function synapsedb.contradicts_immutability(source text) returns boolean
language sql stable set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $contradicts$
    select source ~* ('\m((now|random|gen_random_uuid|nextval|(clock|statement|transaction)_timestamp)\s*\('
            '|(current_(date|time|timestamp|user|role)|localtime(stamp)?|session_user)\M)')
        or exists (select from regexp_matches(source, '\m(?:from|join)\s+(?:"?\w+"?\.)?"?(\w+)', 'gi') named
            join pg_class c on c.relname = any (array[named[1], lower(named[1])]::name[])
            where c.relkind in ('r', 'p', 'v', 'm', 'f') and source ~* '\m(select|perform)\M')
$contradicts$;

-- The reason why a stored expression is unstable; null if it is stable.
create or replace function synapsedb.instability(expression text) returns text
language plpgsql stable set search_path = pg_catalog, pg_temp as $instability$
declare
    -- The server's stable functions that depend only on settings and definitions, in addition to operators and casts.
    harmless constant text := '^(to_(char|date|timestamp|number|tsvector|jsonb?)|date(_.*)?|extract|time(stamp)?(tz)?|timezone'
        '|make_timestamptz|overlaps|generate_series|concat(_ws)?|format|length|convert(_.*)?|quote_.*|(array|row)_to_.*|json.*'
        '|.*to_tsquery|ts_headline|enum_.*|xml.*|money|numeric|pg_typeof|pg_column_size|pg_input_is_valid|current_setting)$';
begin
    if synapsedb.tree_has_node(expression, 'SQLVALUEFUNCTION') then
        return 'uses the current time or a property of the session';
    end if;
    return (select format('calls %s, which is not immutable', p.oid::regprocedure)
        from synapsedb.tree_calls(expression) called,
            lateral (select * from pg_proc where oid = called.function offset 0) p
        where case when p.oid < 16384 then p.provolatile = 'v' or p.provolatile = 's' and not called.is_operator and p.proname !~ harmless
            else p.provolatile <> 'i' or synapsedb.contradicts_immutability(synapsedb.routine_source(p.oid, p.prosrc)) end
        limit 1);
end
$instability$;

create or replace function synapsedb.unstable_expressions_of(target oid) returns table (kind text, writer xid, message text)
language plpgsql stable rows 1 set search_path = pg_catalog, pg_temp
set enable_seqscan = off set jit = off set plan_cache_mode = force_generic_plan as $of$
begin
    return query select e.kind, e.writer, concat_ws(' ',
            case e.kind when 'generated' then 'generated ' || pg_describe_object('pg_class'::regclass, target, e.number)
                else pg_describe_object(e.class, e.object, 0) end,
            (select 'of domain ' || oid::regtype from pg_type where oid = target), reason)
        from synapsedb.stored_expressions(target) e, synapsedb.instability(e.expression) reason
        where e.kind in ('check', 'generated', 'index') and reason is not null
            and not exists (select from pg_class where oid = target and (relpersistence <> 'p' or relkind = 'f'));
end
$of$;

-- Those of the whole database.
create or replace function synapsedb.unstable_expressions() returns setof text
language sql stable set search_path = pg_catalog, pg_temp as $all$
    select e.message from (
        select greatest(conrelid, contypid) from pg_constraint
            where contype = 'c' and oid >= 16384 and connamespace::regnamespace::text !~ '^(synapsedb$|pg_)'
        union select attrelid from pg_attribute where attgenerated <> ''
        union select indexrelid from pg_index where num_nonnulls(indexprs, indpred) > 0
    ) candidates (target), synapsedb.unstable_expressions_of(target) e
    order by 1
$all$;

create or replace function synapsedb.warn_of_unstable_expressions() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $warn$
declare
    unstable record;
begin
    for unstable in
        select e.* from (select distinct objid from pg_event_trigger_ddl_commands()) c, synapsedb.unstable_expressions_of(c.objid) e
        where synapsedb.is_own_xid(e.writer)
    loop
        raise warning '%', unstable.message
            using detail = 'The expression can have another result on other nodes, or later. Replication, two-phase commit '
                    'or the restore of a dump can then reject a row or store another value.',
                hint = 'Use a trigger instead, which runs only on the node that writes the row. If a function depends only '
                    'on its arguments, declare it IMMUTABLE.';
    end loop;
end
$warn$;

-- No inspection proves that the function of a user or of an unknown extension is immutable, and it can be replaced
-- later. If it is not, a check or a partition key can only quarantine a row, but a generated column or an index silently
-- stores another value. `logged` is a table that the statement has changed from unlogged to logged.
create or replace function synapsedb.warn_of_unverified_functions(logged oid) returns void
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $warn$
declare
    -- The immutable functions of these extensions read no tables, files or settings, except for st_transform().
    trusted constant name[] :=
        '{citext, cube, earthdistance, fuzzystrmatch, hstore, intarray, isn, ltree, pg_trgm, pgcrypto, postgis, seg, uuid-ossp, vector}';
    e record;
    unverified regprocedure;
begin
    for e in
        select s.*, target from (
            select objid from pg_event_trigger_ddl_commands() where classid = 'pg_class'::regclass
            union select indexrelid from pg_index where indrelid = logged) t (target),
            synapsedb.stored_expressions(target) s
        where s.kind in ('generated', 'index') and (logged is not null or synapsedb.is_own_xid(s.writer))
            and (select bool_or(relpersistence = 'p' and relkind <> 'f') from pg_class where oid = target)
    loop
        unverified := (select function from synapsedb.tree_calls(e.expression) where function >= 16384 and not exists (
            select from pg_depend join pg_extension x on x.oid = refobjid
            where (classid, objid, deptype) = ('pg_proc'::regclass, function, 'e') and extname = any (trusted)
                and function::regproc::text !~ 'st_transform') limit 1);
        continue when unverified is null or synapsedb.instability(e.expression) is not null;
        raise warning '% calls %, which every node evaluates separately', concat(
                case e.kind when 'generated' then 'generated ' end,
                pg_describe_object('pg_class'::regclass, e.target, coalesce(e.number, 0))), unverified
            using detail = 'PostgreSQL does not verify that the function is immutable. If it is not, other nodes can '
                    'store other values.',
                hint = 'If the function depends on more than its arguments, store its result with a trigger instead.';
    end loop;
end
$warn$;

revoke all on function synapsedb.instability(text), synapsedb.unstable_expressions_of(oid), synapsedb.unstable_expressions(),
    synapsedb.warn_of_unstable_expressions(), synapsedb.warn_of_unverified_functions(oid) from public;
