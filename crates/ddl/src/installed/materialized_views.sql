-- Gives a materialized view the origin's rows on every node. They travel as in computed_rows.sql, with "is_view" in the manifest.

drop function if exists synapsedb.is_deterministic_query(text);

-- Sends the rows of a view that the running statement has filled. Returns the manifest, or null if each node must compute them.
create or replace function synapsedb.publish_view_rows(relation regclass, path text) returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp as $publish$
begin
    if not exists (select from pg_class where oid = relation and relkind = 'm' and relispopulated)
        or not coalesce(nullif(current_setting('synapsedb.send_view_rows', true), '')::boolean, true)
    then
        return null;
    elsif not exists (select from pg_class where oid = relation and relnatts > 0
        and has_schema_privilege(relowner, relnamespace, 'usage') and has_table_privilege(relowner, oid, 'select'))
    then
        raise warning 'rows of materialized view % can differ on other nodes', relation
            using detail = 'Each node computes the rows itself, because the view''s owner cannot read any column.',
                hint = 'Grant the owner SELECT on the view and USAGE on its schema, then refresh the view.';
        return null;
    end if;
    return jsonb_build_object('is_view', true, 'tables', jsonb_build_array(synapsedb.publish_computed_columns(relation,
        array(select attname from pg_attribute where attrelid = relation and attnum > 0 order by attnum), 1, path)));
end
$publish$;

-- Warns if a new view can contain values that run_with_view_rows() cannot read: names of objects that another node
-- lacks, values without an input function, and the nulls of an outer join in an array or a row of a domain.
create or replace function synapsedb.warn_of_unreadable_values(relation regclass) returns void
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $warn$
declare
    unreadable constant regtype := (
        select part from pg_attribute, synapsedb.type_parts(atttypid)
        where attrelid = relation and attnum > 0 and (select case
            when part < 16384 then typtype = 'b' and typname ~ '^(reg|pg_(node_tree|ndistinct|dependencies|mcv_list))'
            else is_nested and (typnotnull or exists (select from pg_constraint where contypid = part)) end
            from pg_type where oid = part)
        limit 1);
begin
    if unreadable is not null then
        raise warning 'rows of materialized view % can differ on other nodes', relation
            using detail = format('Each node computes the rows itself if it rejects a value of type %s.', unreadable),
                hint = 'Cast such values to text in the view''s query.';
    end if;
end
$warn$;

-- Sends the rows of a view that was filled by a statement that is not captured. See publish_replacement() for `precondition`.
create or replace function synapsedb.publish_refresh(relation regclass, precondition text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $publish$
declare
    path constant text := synapsedb.table_search_path(relation);
    manifest constant jsonb := synapsedb.publish_view_rows(relation, path);
begin
    perform synapsedb.tell_ddl(json_build_object('tag', 'REFRESH MATERIALIZED VIEW', 'ordinal', 1, 'whole', true,
        'query', format('%s; refresh materialized view %s', precondition, relation),
        'role', pg_get_userbyid(relowner), 'search_path', path,
        'settings', json_build_object('synapsedb.ordinary_role', (not pg_has_role(relowner, 10::oid, 'usage'))::text,
            'synapsedb.computed_rows', manifest::text, 'synapsedb.refresh', synapsedb.note_refresh(relation)))::text)
    from pg_class where oid = relation and manifest is not null;
    perform synapsedb.publish_legacy_replacement(manifest);
end
$publish$;

-- Discards the quarantined refreshes that this one supersedes, with their rows. A retry would restore outdated contents.
create or replace function synapsedb.discard_failed_refreshes(refresh jsonb) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $discard$
begin
    with failed as materialized (
        select id, convert_from(substr(message, start), 'UTF8')::json -> 'settings' as settings
        from synapsedb.quarantine, position('{"tag":"REFRESH MATERIALIZED VIEW"'::bytea in message) start where kind = 'ddl' and start > 0),
    discarded as (
        delete from synapsedb.quarantine q using failed f, cast(f.settings ->> 'synapsedb.refresh' as jsonb) earlier
        where q.id = f.id and earlier -> 'view' = refresh -> 'view' and earlier -> 'time' < refresh -> 'time'
        returning (f.settings ->> 'synapsedb.computed_rows')::jsonb #>> '{tables, 0, id}' as batches)
    delete from synapsedb.computed_batch where id in (select batches::uuid from discarded);
end
$discard$;

-- Called for a refresh on this node. Returns the statement's setting synapsedb.refresh.
create or replace function synapsedb.note_refresh(relation regclass) returns text
language plpgsql set search_path = pg_catalog, pg_temp set quote_all_identifiers = off as $note$
declare
    refresh constant jsonb := jsonb_build_object('view', relation::text, 'time', extract(epoch from clock_timestamp()));
begin
    perform synapsedb.discard_failed_refreshes(refresh);
    return refresh::text;
end
$note$;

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

revoke all on function synapsedb.publish_view_rows(regclass, text), synapsedb.publish_refresh(regclass, text), synapsedb.note_refresh(regclass),
    synapsedb.warn_of_unreadable_values(regclass),
    synapsedb.discard_failed_refreshes(jsonb), synapsedb.run_with_view_rows(text, text, text, jsonb, jsonb) from public;
