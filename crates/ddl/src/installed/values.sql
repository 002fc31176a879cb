-- Exchanges the values of a table rewrite with nodes of earlier releases, during a rolling update. Those nodes run the statement
-- first, and then replace the values of one table at a time. computed_rows.sql has the current method.

-- The received values of a table's rows, until all batches have arrived.
create unlogged table if not exists synapsedb.told_value (
    number bigint not null,
    known_by text[],
    given text[]
);

-- The text output of a column's type. A cast to text could lose information.
create or replace function synapsedb.texts_of(columns name[]) returns text language sql immutable set search_path = pg_catalog, pg_temp as $texts$
    select 'array[' || string_agg(format('case when %1$I is not null then format(''%%s'', %1$I) end', name), ', ' order by place) || ']::text[]'
    from unnest(columns) with ordinality c (name, place)
$texts$;

-- An earlier release takes neither the rows of a view, nor generated columns, nor the values of rows without a key.
create or replace function synapsedb.warn_of_earlier_releases(manifest jsonb) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $warn$
declare
    affected constant text := (
        select entry ->> 'name' from jsonb_array_elements(nullif(manifest -> 'tables', 'null')) entry
        where entry -> 'key' = '[]' or exists (select from pg_attribute
            where attrelid = (entry ->> 'name')::regclass and attgenerated <> '' and entry -> 'computed' ? attname)
        limit 1);
begin
    if affected is null then
        return;
    elsif exists (select from synapsedb.shard_map where not are_agents_updated) then
        raise warning 'rows of % can differ on other nodes', affected
            using detail = 'Each node computes the rows itself until it runs release 0.4.0.',
                hint = 'Finish the rolling upgrade, then run `synapsedb verify`.';
    end if;
end
$warn$;

-- Follows a statement that has a manifest. An earlier release has stored the batches of all tables in told_value, where the last
-- value of a row is its table's place in the manifest. On a node of this release, told_value is empty and nothing happens.
create or replace function synapsedb.publish_legacy_replacement(manifest jsonb) returns void
language plpgsql strict set search_path = pg_catalog, pg_temp as $publish$
begin
    perform synapsedb.tell_statement('ALTER TABLE', format('do %L', format($block$
        declare
            tables constant jsonb := %L;
            r record;
        begin
            for r in
                select v, place, row_number() over w = 1 as is_first, place is distinct from lead(place) over w as is_last
                from synapsedb.told_value v, lateral (select v.given[cardinality(v.given)] as place) p
                where exists (select from synapsedb.told_value where number = 0) window w as (order by place)
            loop
                if r.is_first then
                    delete from synapsedb.told_value;
                end if;
                continue when cardinality((r.v).known_by) = 0;
                insert into synapsedb.told_value select (r.v).*;
                if r.is_last then
                    perform synapsedb.take_values(name::regclass, key, computed)
                        from jsonb_to_record(tables -> (r.place::integer - 1)) t (name text, key name[], computed name[]);
                end if;
            end loop;
        end $block$, manifest -> 'tables')), current_user);
end
$publish$;

-- Receives a batch. This release starts each with a header, [0, [], [], id, number], which matches no row in earlier releases.
create or replace function synapsedb.hear_values(rows json) returns void language plpgsql set search_path = pg_catalog, pg_temp as $hear$
declare
    header constant json := rows -> 0;
begin
    if header ->> 0 = '0' then
        insert into synapsedb.computed_batch values ((header ->> 3)::uuid, (header ->> 4)::integer, default, hear_values.rows);
    else
        insert into synapsedb.told_value
            select (r ->> 0)::bigint, array(select json_array_elements_text(r -> 1)), array(select json_array_elements_text(r -> 2))
            from json_array_elements(rows) r;
    end if;
end
$hear$;

-- Stores the origin's values in the rows that the origin had. Other rows keep the values that this node has computed.
create or replace function synapsedb.take_values(relation regclass, known_by name[], given name[]) returns void language plpgsql
set search_path = pg_catalog, pg_temp set datestyle = iso set intervalstyle = postgres set timezone = utc set extra_float_digits = 3
set bytea_output = hex set enable_hashjoin = on set enable_seqscan = on as $take$
declare
    columns text;
    taken text;
    defaults text;
    definitions text;
    statement text;
begin
    select string_agg(quote_ident(a.attname), ', ' order by a.attnum),
        string_agg(format('%I %s', a.attname, format_type(a.atttypid, a.atttypmod)), ', ' order by a.attnum),
        string_agg(case when a.attname = any (given) then format('v.given[%s]::%s as %I', array_position(given, a.attname),
            synapsedb.input_type(a.atttypid, a.atttypmod), a.attname) else format('m.%I', a.attname) end, ', ' order by a.attnum),
        string_agg(format('%I = default', a.attname), ', ') filter (where a.attname = any (given)
            and (a.attidentity <> '' or pg_get_expr(d.adbin, d.adrelid) like 'nextval(%'))
        into columns, definitions, taken, defaults
        from pg_attribute a left join pg_attrdef d on (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
        where a.attrelid = relation and a.attnum > 0 and not a.attisdropped and a.attgenerated = '';
    -- The statements may run as the table's owner, who can neither read told_value nor necessarily create temporary tables.
    create temporary table synapsedb_given as select * from synapsedb.told_value;
    execute format('create temporary table synapsedb_taken (synapsedb_place tid, %s)', definitions);
    grant select, insert on pg_temp.synapsedb_given, pg_temp.synapsedb_taken to public;
    foreach statement in array array[
        format('insert into pg_temp.synapsedb_taken select m.synapsedb_place, %s
            from (select t.*, t.ctid as synapsedb_place, %s as synapsedb_known,
                row_number() over (partition by %s order by ctid) as synapsedb_number from only %s t) m
            join pg_temp.synapsedb_given v on v.known_by = m.synapsedb_known and v.number = m.synapsedb_number',
            taken, synapsedb.texts_of(known_by), synapsedb.texts_of(known_by), relation),
        -- Rows are deleted and inserted again, because an update could temporarily give two rows the same value.
        format('delete from only %s t using pg_temp.synapsedb_taken n where t.ctid = n.synapsedb_place', relation),
        -- Sequence values that this node has generated may collide with those of the origin.
        format('update only %s set ', relation) || defaults,
        format('insert into %s (%s) overriding system value select %s from pg_temp.synapsedb_taken', relation, columns, columns)]
    loop
        continue when statement is null;
        -- A default is user code even in a table that has no other.
        perform from synapsedb.as_owner(array[relation::text], statement, null, statement like 'update %', true, null)
            as r (n bigint);
    end loop;
    drop table pg_temp.synapsedb_given, pg_temp.synapsedb_taken;
    perform synapsedb.finish_owner_code();
    -- The table may contain the rows of other apply workers, for which TRUNCATE would wait.
    delete from synapsedb.told_value;
end
$take$;
revoke all on function synapsedb.publish_legacy_replacement(jsonb), synapsedb.hear_values(json),
    synapsedb.warn_of_earlier_releases(jsonb),
    synapsedb.take_values(regclass, name[], name[]), synapsedb.texts_of(name[]) from public;
