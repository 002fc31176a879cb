-- Replicates the values that a table rewrite has computed, unless immutability.sql proves that every node computes the same.
--
-- The origin sends the values before the statement. Another node sets the matching rows aside, runs the statement on the emptied
-- table, and puts the rows back with the origin's values. It therefore does not evaluate the expressions, which could fail there or
-- have side effects. A row is identified by its primary key, or by all unchanged columns if the statement has changed the key.
-- Rows that are equal in those columns are interchangeable, and are numbered.
--
-- The statement carries a manifest in its setting synapsedb.computed_rows: {"root": name, "tables": [...]}. Each table has an
-- "id", a "name", the names of its "key" and "computed" columns, and the number of its "batches".

-- The received values, until their statement has run. Each row of a batch is [number, key values, computed values]. Not replicated.
create table if not exists synapsedb.computed_batch (
    id uuid,
    number integer,
    received_at timestamptz not null default now(),
    rows json not null,
    primary key (id, number)
);

-- An expression for the text forms of columns of the table "t". IS NULL would also be true for a composite value of nulls.
create or replace function synapsedb.text_array_sql(columns jsonb) returns text
language sql immutable set search_path = pg_catalog, pg_temp as $texts$
    select format('array[%s]::text[] collate "C"', string_agg(
        format('case when num_nulls(t.%1$I) = 0 then format(''%%s'', t.%1$I) collate "C" end', name), ', ' order by place))
    from jsonb_array_elements_text(columns) with ordinality c (name, place)
$texts$;

-- The search_path for reading a relation on behalf of a statement that has the given one.
create or replace function synapsedb.scan_search_path(relation regclass, path text) returns text language sql stable
    return synapsedb.default_search_path(array[relation]) || coalesce(', ' || nullif(trim(path), ''), '');

-- Sends the values of one table, and returns its entry for the manifest. See values.sql for the use of `place`.
create or replace function synapsedb.publish_computed_columns(relation regclass, computed name[], place bigint, path text) returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp set datestyle = iso set intervalstyle = postgres set timezone = utc
set extra_float_digits = 3 set bytea_output = hex set lc_monetary = 'C' set quote_all_identifiers = off
set enable_hashagg = off as $publish$
declare
    batch_bytes constant integer := 512 * 1024;
    id constant uuid := gen_random_uuid();
    role constant oid := synapsedb.role_for(array[relation], current_setting('transaction_isolation') <> 'read committed'
        or (select relkind = 'm' from pg_class where oid = relation));
    key jsonb;
    query text;
    batches refcursor;
    batch text;
    sent integer := 0;
begin
    key := coalesce(
        (select jsonb_agg(a.attname order by a.attnum) from pg_constraint k
            join pg_attribute a on a.attrelid = k.conrelid and a.attnum = any (k.conkey)
            where k.conrelid = relation and k.contype = 'p' having bool_and(a.attname <> all (computed))),
        (select jsonb_agg(attname order by attnum) from pg_attribute
            where attrelid = relation and attnum > 0 and not attisdropped and attgenerated = '' and attname <> all (computed)),
        '[]');
    query := format('select string_agg(item, '','') from (
            select item, sum(octet_length(item)) over (rows unbounded preceding) / %s as batch from (
                select json_build_array(row_number() over (partition by key), key, computed || %s::text)::text as item
                from (select %s as key, %s as computed from only %s t) texts) items) batched group by batch',
        batch_bytes, place, synapsedb.text_array_sql(key), synapsedb.text_array_sql(to_jsonb(computed)), relation);
    -- This is the user's own session, which needs no cleanup after the user's code.
    if role is not null then
        query := format('select * from synapsedb.call_as(%s, %L, %L, ''batch text'') as r (batch text)',
            role, synapsedb.scan_search_path(relation, path), query);
    end if;
    open batches no scroll for execute query;
    loop
        fetch batches into batch;
        exit when not found;
        sent := sent + 1;
        perform synapsedb.tell_statement('ALTER TABLE',
            format('select synapsedb.hear_values(%L)', format('[[0,[],[],"%s",%s],%s]', id, sent, batch)), current_user);
    end loop;
    close batches;
    return jsonb_build_object('id', id, 'name', relation::text, 'key', key, 'computed', computed, 'batches', sent);
end
$publish$;

-- Sends what the running statement has computed. Returns the manifest, or null if the statement alone is sufficient.
create or replace function synapsedb.publish_computed_rows(changes json, source text, role text, path text) returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp as $publish$
declare
    rewritten constant regclass[] := array(select distinct c.relation from synapsedb.changed_columns(changes) c
        where c.is_rewritten and (select relpersistence = 'p' from pg_class where oid = c.relation));
    target regclass;
    partial regclass;
    tables jsonb;
begin
    partial := (select relation from synapsedb.placement where relation = any (rewritten) and nodes <> '{}' limit 1);
    target := (select objid from pg_event_trigger_ddl_commands()
        where classid = 'pg_class'::regclass and object_type not in ('sequence', 'index') limit 1);
    if partial is null and not exists (select from unnest(rewritten) r where pg_relation_size(r) > 0)
        or synapsedb.is_immutable_rewrite(target, changes, source, role, path)
    then
        perform synapsedb.note_conversion(relation, changes, source) from synapsedb.placement where relation = any (rewritten) and nodes <> '{}';
        return null;
    elsif partial is not null then
        raise exception 'cannot rewrite partially stored table % with values that are not immutable', partial
            using errcode = 'feature_not_supported', detail = 'Its replicas could compute different values. '
                'A function in SQL or a procedural language never counts as immutable. Nothing was changed.',
            hint = 'Add a column without a default, and fill it with UPDATE.';
    end if;
    select jsonb_agg(synapsedb.publish_computed_columns(relation, names, place, path) order by place) into tables from (
        select c.relation, array_agg(c.name order by c.number) as names, row_number() over (order by c.relation) as place
        from synapsedb.changed_columns(changes) c where c.relation = any (rewritten) and pg_relation_size(c.relation) > 0
        group by c.relation) filled;
    return jsonb_build_object('tables', tables,
        'root', (select target::text from pg_class where oid = target and relkind in ('r', 'p')));
end
$publish$;

-- Runs a statement that moves rows as a rewrite does: without triggers, rules and checks, which old rows need not satisfy, and
-- without computing generated columns. No command suspends all of these, so the catalogs are changed for the duration of the
-- statement. The caller holds an exclusive lock.
create or replace function synapsedb.move_rows(relation regclass, statement text, path text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $move$
declare
    saved record;
    checks_domains constant boolean := synapsedb.column_domains(relation) <> '{}';
    generated constant smallint[] := array(select attnum from pg_attribute where attrelid = relation and attgenerated = 's');
    unvalidated constant smallint[] :=
        array(select conkey[1] from pg_constraint where conrelid = relation and contype = 'n' and not convalidated);
begin
    perform synapsedb.skip_checks(relation) where checks_domains;
    select relchecks, relhastriggers, relhasrules into saved from pg_class where oid = relation;
    perform synapsedb.override_relation(relation, checks => 0, has_triggers => false, has_rules => false);
    perform synapsedb.override_columns(relation, generated, generated => '');
    perform synapsedb.override_columns(relation, unvalidated, is_not_null => false);
    -- A default is user code even in a table that has no other.
    perform from synapsedb.as_owner(array[relation::text], statement, null, checks_domains or statement like 'update %', false, path)
        as r (n bigint);
    perform synapsedb.override_columns(relation, unvalidated, is_not_null => true);
    perform synapsedb.override_columns(relation, generated, generated => 's');
    perform synapsedb.override_relation(relation, saved.relchecks, saved.relhastriggers, saved.relhasrules);
end
$move$;

-- It exists only while the statement is applied. A temporary table would be discarded after the owner's code.
create or replace function synapsedb.work_table(entry jsonb) returns text language sql immutable
    return 'synapsedb.rows_' || pg_catalog.replace((entry ->> 'id')::uuid::text, '-', '');

-- Omits the settings under which the received text would be read as other values.
create or replace function synapsedb.without_input_settings(settings jsonb) returns jsonb language sql immutable
    return settings - array['lc_monetary', 'array_nulls', 'xmloption', 'IntervalStyle'];

-- Moves the batches of a relation to a table that its owner can read. The name is the work table's with the suffix "_received".
create or replace function synapsedb.unpack_batches(entry jsonb) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $unpack$
declare
    relation constant regclass := entry ->> 'name';
begin
    if (select count(*) from synapsedb.computed_batch where id = (entry ->> 'id')::uuid) <> (entry ->> 'batches')::bigint then
        raise exception 'the values that the statement has computed for table % are incomplete', relation
            using errcode = 'object_not_in_prerequisite_state', hint = 'Retry the earlier quarantined statements first.';
    end if;
    execute format('create unlogged table %1$s_received as
            select (r ->> 0)::bigint as number, array(select jsonb_array_elements_text(r -> 1)) collate "C" as key,
                array(select jsonb_array_elements_text(r -> 2)) as computed
            from synapsedb.computed_batch b, jsonb_array_elements(b.rows::jsonb - 0) r where b.id = %2$L;
        grant select on %1$s_received to %3$s',
        synapsedb.work_table(entry), entry ->> 'id', (select relowner::regrole from pg_class where oid = relation));
    delete from synapsedb.computed_batch where id = (entry ->> 'id')::uuid;
end
$unpack$;

-- Moves the rows for which the origin has sent values to the work table. Rows that the origin had not seen stay.
create or replace function synapsedb.set_rows_aside(entry jsonb, path text) returns void language plpgsql
set search_path = pg_catalog, pg_temp set enable_seqscan = on set enable_hashjoin = on set enable_mergejoin = on as $aside$
declare
    relation constant regclass := entry ->> 'name';
    owner constant regrole := (select relowner from pg_class where oid = relation);
    work constant text := synapsedb.work_table(entry);
    definitions text;
    kept text;
    is_complete boolean;
begin
    path := synapsedb.scan_search_path(relation, path);
    perform synapsedb.unpack_batches(entry);
    select string_agg(format(', c%s %s', attnum, format_type(atttypid, atttypmod)), '' order by attnum),
        string_agg(format(', t.%I as c%s', attname, attnum), '' order by attnum)
        into definitions, kept from pg_attribute
        where attrelid = relation and attnum > 0 and not attisdropped and attgenerated <> 'v' and not entry -> 'computed' ? attname;
    execute format('create unlogged table %1$s (computed text[], place tid %2$s); grant select, insert on %1$s to %3$s',
        work, definitions, owner);
    -- A full join cannot be a nested loop, whatever the statistics are.
    select r.is_complete into is_complete from synapsedb.as_owner(array[relation::text], format('
        with matched as materialized (
            select place, computed from (
                select *, row_number() over (partition by key) as number from (select t.ctid as place, %3$s as key from only %2$s t) k) l
            full join %1$s_received using (key, number)),
        copied as (
            insert into %1$s select m.computed, m.place %4$s from matched m join only %2$s t on t.ctid = m.place
            where m.computed is not null order by m.place)
        select not exists (select from matched where computed is null)',
        work, relation, synapsedb.text_array_sql(entry -> 'key'), kept), 'is_complete boolean', false, false, path)
        as r (is_complete boolean);
    execute format('drop table %s_received', work);
    -- A subscriber could not repeat the TRUNCATE of a table that a foreign key references.
    perform synapsedb.move_rows(relation, case
        when is_complete and has_table_privilege(owner, relation, 'truncate') and not (
            exists (select from pg_publication where pubname <> 'synapsedb') and exists (select from pg_constraint where confrelid = relation))
            then format('truncate only %s', relation)
        else format('delete from only %s t using %s w where t.ctid = w.place', relation, work) end, path);
end
$aside$;

-- Index expressions and domain constraints are evaluated with the role's settings, except those that affect the input of values.
create or replace function synapsedb.put_rows_back(entry jsonb, role text, path text, settings jsonb) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $back$
declare
    target constant regclass := entry ->> 'name';
    columns text;
    selected text;
    redrawn text;
    previous jsonb;
begin
    select string_agg(quote_ident(a.attname), ', ' order by a.attnum),
        string_agg(case when c.place is null then 'c' || a.attnum
            else format('computed[%s]::%s', c.place, synapsedb.assignment_type(a.atttypid, a.atttypmod)) end, ', ' order by a.attnum),
        string_agg(format('%I = default', a.attname), ', ') filter (where a.attnum > (entry ->> 'width')::integer
            and (a.attidentity <> '' or pg_get_expr(d.adbin, d.adrelid) like 'nextval(%'))
        into columns, selected, redrawn
        from pg_attribute a left join pg_attrdef d on (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
        left join jsonb_array_elements_text(entry -> 'computed') with ordinality c (name, place) on c.name = a.attname
        where a.attrelid = target and a.attnum > 0 and not a.attisdropped and a.attgenerated <> 'v';
    -- The rows share the ID of this subtransaction with the entry, so that conflict resolution treats them as rewritten.
    insert into synapsedb.altered (id, relation) overriding system value values (synapsedb.entry_number(), target);
    -- The rows that stayed have drawn the same numbers as the origin's rows. By now the sequence is in this node's range.
    if redrawn is not null and pg_relation_size(target) > 0 then
        perform synapsedb.move_rows(target, format('update only %s set %s', target, redrawn), path);
    end if;
    previous := synapsedb.adopt_settings(role, '', synapsedb.without_input_settings(settings), true);
    perform synapsedb.move_rows(target, format('insert into %s (%s) overriding system value select %s from %s',
        target, columns, selected, synapsedb.work_table(entry)), 'pg_catalog, ' || coalesce(nullif(trim(path), ''), 'pg_temp'));
    perform set_config(key, value, true) from jsonb_each_text(previous);
    execute format('drop table %s', synapsedb.work_table(entry));
exception when sqlstate 'SY002' then
    -- The handler exists only to make the block a subtransaction.
    raise;
end
$back$;

-- Applies a statement that has a manifest. If any step fails, the table is unchanged, and the statement can be retried.
create or replace function synapsedb.run_with_computed_rows(role text, path text, statement text, settings jsonb) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $run$
declare
    manifest constant jsonb := settings ->> 'synapsedb.computed_rows';
    tables jsonb[];
    is_referenced boolean;
begin
    settings := settings - 'synapsedb.computed_rows';
    if manifest ? 'is_view' then
        perform synapsedb.run_with_view_rows(role, path, statement, settings, manifest #> '{tables, 0}');
        return;
    end if;
    perform synapsedb.run_with_lock_retries(null, null, format('lock table %s in access exclusive mode',
        concat_ws(', ', manifest ->> 'root', string_agg(entry ->> 'name', ', ')))) from jsonb_array_elements(manifest -> 'tables') entry;
    tables := array(select entry || jsonb_build_object('width', synapsedb.columns_now((entry ->> 'name')::regclass))
        from jsonb_array_elements(manifest -> 'tables') entry);
    -- The statement validates the foreign keys that reference a converted column, so the rows must stay until it has run.
    is_referenced := exists (select from unnest(tables) entry
        join pg_constraint k on k.confrelid = (entry ->> 'name')::regclass and k.convalidated and k.conrelid <> k.confrelid
        join pg_attribute a on a.attrelid = k.confrelid and a.attnum = any (k.confkey)
        where entry -> 'computed' ? a.attname);
    perform synapsedb.set_rows_aside(entry, path) from unnest(tables) entry where not is_referenced;
    perform synapsedb.run_ddl(role, path, statement, settings::json);
    perform synapsedb.set_rows_aside(entry, path) from unnest(tables) entry where is_referenced;
    perform synapsedb.put_rows_back(entry, role, path, settings) from unnest(tables) entry;
end
$run$;

revoke all on function synapsedb.publish_computed_columns(regclass, name[], bigint, text), synapsedb.unpack_batches(jsonb),
    synapsedb.publish_computed_rows(json, text, text, text), synapsedb.move_rows(regclass, text, text), synapsedb.set_rows_aside(jsonb, text),
    synapsedb.put_rows_back(jsonb, text, text, jsonb), synapsedb.run_with_computed_rows(text, text, text, jsonb) from public;
