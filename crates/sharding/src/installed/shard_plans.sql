-- Resolves the names of a statement for a router, which runs EXPLAIN between begin_plan() and end_plan().

-- The JSON of synapsedb_core::shard::schema::Table; null unless the table is partially stored.
create or replace function synapsedb.describe_table(target oid) returns jsonb language plpgsql stable security definer
set search_path = pg_catalog, pg_temp as $table$
begin
    return (select jsonb_build_object('qualified', relation::text, 'key', k.attname, 'type', synapsedb.key_type(k.atttypid),
        'columns', array(select jsonb_build_object('name', attname, 'is_generated', attgenerated <> '', 'is_primary', attnum = any (conkey),
                'type', case when atttypid < 16384 or t.typtype = 'e' then format_type(atttypid, atttypmod)
                    when t.typbasetype between 1 and 16383 then format_type(t.typbasetype, t.typtypmod) end,
                'lacks_equality', e.typcategory not in ('E', 'I', 'R', 'S') and not exists (select from pg_opclass
                    where opcdefault and opcmethod = 403 and opcintype in (e.oid, e.typbasetype) offset 0))
            from pg_attribute join pg_constraint on conrelid = attrelid and contype = 'p' join pg_type t on t.oid = atttypid,
                lateral (select * from pg_type
                    where oid = case when t.typcategory = 'A' and t.typelem <> 0 then t.typelem else t.oid end offset 0) e
            where attrelid = target and attnum > 0 and not attisdropped order by attnum),
        'unique', array(select to_jsonb(array(select attname from generate_series(0, indnkeyatts - 1) n join pg_attribute
                    on (attrelid, attnum, attcollation) = (target, indkey[n], indcollation[n])
                where not indisexclusion and not indnullsnotdistinct and indclass[n] < 16384 order by n)) as names
            from pg_index where indrelid = target and (indisunique or indisexclusion) and d.key = any (indkey)
                -- A BEFORE INSERT trigger can change the values.
                and not exists (select from pg_trigger where tgrelid = target and tgtype & 7 = 7 and not tgisinternal) order by names))
    from synapsedb.placement join synapsedb.distribution d using (relation)
    join pg_attribute k on (k.attrelid, k.attnum) = (target, d.key) where relation = target);
end
$table$;

-- The JSON of a relation in cross-shard's names.rs. `sources` are the relations that a view names.
create or replace function synapsedb.describe_relation(c pg_class, sources oid[]) returns jsonb language plpgsql stable
set search_path = pg_catalog, pg_temp as $relation$
declare
    query text;
begin
    -- A router expands a view with the caller's privileges, which must select the same rows as those of the view's owner.
    if c.relkind = 'v' then
        query := case when pg_get_userbyid(c.relowner) = current_user or concat(c.reloptions) ~ 'security_invoker=(t|on|1|y)'
            or not exists (select from pg_class where oid = any (sources) and (relrowsecurity or not has_table_privilege(oid, 'select')))
            then rtrim(pg_get_viewdef(c.oid), ';') end;
    end if;
    return jsonb_build_object('table', synapsedb.describe_table(c.oid), 'query', query,
        'is_restricted', row_security_active(c.oid) or not has_table_privilege(c.oid, 'select'),
        'is_opaque', c.relkind = 'v' and (query is null or c.relhastriggers)
            or c.relhasrules and exists (select from pg_rewrite where ev_class = c.oid and ev_type <> '1')
            or row_security_active(c.oid)
                and exists (select from pg_policy where polrelid = c.oid and synapsedb.tree_has_row_source(concat(polqual, polwithcheck))));
end
$relation$;

-- For cross-shard's collation.rs: what can give an operation another collation than that of its operands in a plan. These are the
-- `types` with a collation of their own, and the `routines` and operators that the planner may replace, whatever their bodies are.
-- `is_visible` says that it replaces nothing which a statement need not name: no implicit cast and no virtual column.
create or replace function synapsedb.describe_collations(relations oid[]) returns jsonb language plpgsql stable
set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $collations$
declare
    default_collation constant oid := 100;
    -- PostgreSQL assigns the lower OIDs in its source. Of those types, only `name` has a collation of its own.
    first_initdb_oid constant oid := 10000;
    columns record;
    types record;
    replaced record;
begin
    select array_agg(attname) filter (where attcollation <> 0) as strings, bool_or(attgenerated not in ('', 's')) as has_virtual,
        array_agg(attname) filter (where attcollation not in (0, default_collation)) as collated
    into columns from pg_attribute where attrelid = any (relations) and not attisdropped;
    select array_agg(typname) || 'name'::name as names into types from pg_type
    where oid >= first_initdb_oid and typcollation not in (0, default_collation);
    select array_agg(oid) as oids, array_agg(proname) as names into replaced from pg_proc
    where oid >= 16384 and (prolang = 14 and pronargs > 0 and proconfig is null and not prosecdef or prosupport <> 0)
        and pronamespace <> 'synapsedb'::regnamespace;
    -- Routers of earlier releases take the result for a relation, which must not be opaque.
    return jsonb_build_object('is_opaque', false, 'string_columns', columns.strings, 'collated_columns', columns.collated,
        'is_deterministic', not exists (select from pg_collation where oid >= 16384 and not collisdeterministic),
        'is_visible', columns.has_virtual is not true and not exists (select from pg_cast
            where oid >= 16384 and castfunc = any (replaced.oids) and castcontext = 'i'),
        'types', types.names || array(select typname from pg_cast c join pg_type t on t.oid = casttarget
            where c.oid >= 16384 and castfunc = any (replaced.oids)),
        'routines', replaced.names || array(select oprname from pg_operator where oid >= 16384 and oprcode = any (replaced.oids)),
        'policies', array(select 'select ' || pg_get_expr(polqual, polrelid) from pg_policy
            where polrelid = any (relations) and polqual is not null));
end
$collations$;

-- The relations with these names, and under their qualified names, these and all that their views read.
create or replace function synapsedb.describe_relations(names text[], relations oid[]) returns jsonb language plpgsql stable
set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan as $relations$
declare
    result jsonb := '{}';
    described jsonb;
    sources oid[];
    c pg_class;
    n integer := 0;
begin
    while n < cardinality(relations) loop
        n := n + 1;
        select * into c from pg_class where oid = relations[n] and oid >= 16384;
        continue when not found;
        if c.relkind = 'v' then
            sources := array(select distinct refobjid from pg_rewrite w join pg_depend on (classid, objid) = (2618, w.oid)
                where ev_class = c.oid and ev_type = '1' and refclassid = 1259 and refobjid <> c.oid);
            relations := relations || array(select s from unnest(sources) s where array_position(relations, s) is null);
        end if;
        described := synapsedb.describe_relation(c, sources);
        -- pg_get_viewdef() does not qualify temporary relations.
        result := result || jsonb_build_object(coalesce(names[n], ''), described,
            concat((select '"' || replace(nspname, '"', '""') || '".' from pg_namespace where oid = c.relnamespace and c.relpersistence <> 't'),
                '"', replace(c.relname, '"', '""'), '"'), described) - '';
    end loop;
    return result || jsonb_build_object('collations', synapsedb.describe_collations(relations));
end
$relations$;

-- Describes the relations with these names, and changes the settings so that each scan of a plan shows all its conditions in a
-- form that other nodes read identically. The names are resolved with the caller's search_path.
create or replace function synapsedb.begin_plan(names text[]) returns jsonb language plpgsql as $begin$
declare
    settings constant pg_catalog.jsonb := '{"enable_seqscan": "on", "enable_indexscan": "off", "enable_indexonlyscan": "off",
        "enable_bitmapscan": "off", "enable_tidscan": "off", "enable_self_join_elimination": "off", "jit": "off",
        "max_parallel_workers_per_gather": "0"}';
    result pg_catalog.jsonb;
begin
    perform synapsedb.override_settings('{"datestyle": "iso", "extra_float_digits": "3", "standard_conforming_strings": "on"}', false);
    result := synapsedb.describe_relations(names, array(select pg_catalog.to_regclass(pg_catalog.unnest(names))::pg_catalog.oid));
    perform synapsedb.override_settings(settings, true), pg_catalog.set_config('synapsedb.permit', '{"depth": "top"}', true);
    return result;
end
$begin$;

-- Changes the settings that this version has, and saves their values for end_plan().
create or replace function synapsedb.override_settings(settings jsonb, is_addition boolean) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $override$
declare
    saved constant jsonb := jsonb_strip_nulls(jsonb_object_agg(name, current_setting(name, true))) from jsonb_object_keys(settings) name;
begin
    perform set_config(name, settings ->> name, true) from jsonb_object_keys(saved) name;
    perform set_config('synapsedb.saved_settings',
        (saved || case when is_addition then current_setting('synapsedb.saved_settings') else '{}' end::jsonb)::text, true);
end
$override$;

create or replace function synapsedb.end_plan() returns void language plpgsql set search_path = pg_catalog, pg_temp as $end$
begin
    perform set_config(key, value, true) from jsonb_each_text(current_setting('synapsedb.saved_settings')::jsonb);
end
$end$;
