-- Gives a materialized view the origin's rows on every node. They travel as in computed_rows.sql, with "is_view" in the manifest.

-- Whether the stored query returns the same rows wherever the tables have the same rows, whatever their physical order is.
create or replace function synapsedb.is_deterministic_query(query text) returns boolean
language sql stable set search_path = pg_catalog, pg_temp as $is$
    select query !~ '[{](WINDOWFUNC|COERCEVIAIO|TABLESAMPLECLAUSE)|:limit(Count|Offset) [{]|:hasDistinctOn true|:subLinkType 6|:varattno -'
        and synapsedb.instability(query) is null
        and not exists (select from regexp_matches(query, ':aggfnoid ([0-9]+)', 'g') called join pg_proc p on p.oid = called[1]::oid
            where p.oid >= 16384 or p.proname not in ('count', 'min', 'max', 'sum', 'avg', 'bool_and', 'bool_or')
                or p.prorettype in ('real'::regtype, 'double precision'::regtype))
        and not exists (select from regexp_matches(query, ':relid ([0-9]+)', 'g') used,
                unnest(synapsedb.with_descendants(array[used[1]::oid])) member join pg_class c on c.oid = member
            where c.oid < 16384 or c.relkind not in ('r', 'p', 'm') or c.relpersistence <> 'p' or c.relrowsecurity)
$is$;

-- Sends the rows of a view that the running statement has filled, unless each node can compute a large result faster. Returns the
-- manifest, or null.
create or replace function synapsedb.publish_view_rows(relation regclass, path text) returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp as $publish$
declare
    always_sent_bytes constant integer := 1024 * 1024;
begin
    if not exists (select from pg_class where oid = relation and relkind = 'm' and relispopulated and relnatts > 0
        and has_schema_privilege(relowner, relnamespace, 'usage') and has_table_privilege(relowner, oid, 'select'))
        or not coalesce(nullif(current_setting('synapsedb.send_view_rows', true), '')::boolean, true)
        or pg_table_size(relation) > always_sent_bytes
            and (select synapsedb.is_deterministic_query(ev_action::text) from pg_rewrite where ev_class = relation)
    then
        return null;
    end if;
    return jsonb_build_object('is_view', true, 'tables', jsonb_build_array(synapsedb.publish_computed_columns(relation,
        array(select attname from pg_attribute where attrelid = relation and attnum > 0 order by attnum), 1, path)));
end
$publish$;

-- Applies CREATE or REFRESH. Only a refresh can write to the view, so its query reads the received rows for the duration of one
-- statement. No other transaction sees that.
create or replace function synapsedb.run_with_view_rows(role text, path text, statement text, settings jsonb, entry jsonb)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $run$
declare
    work constant text := synapsedb.work_table(entry);
    relation regclass := oid from pg_class where oid = to_regclass(entry ->> 'name') and relkind = 'm';
    prepared constant bigint := synapsedb.protocol_statements();
    columns text;
    original pg_node_tree;
begin
    if relation is null then
        begin
            perform synapsedb.run_ddl(role, path,
                regexp_replace(statement, E'(\\mwith\\s+data)?[\\s;]*$', '', 'i') || E'\nwith no data', settings::json);
        exception when syntax_error then
            -- A comment follows WITH DATA.
            if synapsedb.protocol_statements() <> prepared then
                raise;
            end if;
            perform synapsedb.run_ddl(role, path, statement, settings::json);
        end;
        relation := entry ->> 'name';
        statement := format('refresh materialized view %s', relation);
    end if;
    -- The rows are stored without any conversion, so the types must be right. An outer join can violate a domain's constraints.
    with recursive types (number, type, modifier) as (
        select attnum, atttypid, atttypmod from pg_attribute where attrelid = relation and attnum > 0
        union all
        select number, typbasetype, typtypmod from types join pg_type on oid = type and typtype = 'd')
    select string_agg(format('computed[%s]::%s as c%1$s', number, synapsedb.input_type(type, modifier)), ', ' order by number)
        into columns from types join pg_type on oid = type and typtype <> 'd';
    perform synapsedb.unpack_batches(entry);
    execute format('create view %1$s as select %2$s from %1$s_received order by number', work, columns);
    begin
        original := synapsedb.swap_view_query(relation, (select ev_action from pg_rewrite where ev_class = work::regclass));
        perform synapsedb.run_ddl(role, path, statement, synapsedb.without_input_settings(settings)::json);
        perform synapsedb.swap_view_query(relation, original);
    exception when data_exception or integrity_constraint_violation or syntax_error_or_access_rule_violation or feature_not_supported
    then
        if synapsedb.protocol_statements() <> prepared then
            raise;
        end if;
        raise warning 'could not store the received rows of materialized view %, which this node computes instead: %', relation, sqlerrm;
        perform synapsedb.run_ddl(role, path, statement, settings::json);
    end;
    execute format('drop view %1$s; drop table %1$s_received', work);
end
$run$;

revoke all on function synapsedb.is_deterministic_query(text), synapsedb.publish_view_rows(regclass, text),
    synapsedb.run_with_view_rows(text, text, text, jsonb, jsonb) from public;
