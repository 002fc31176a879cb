-- Finds what DDL has changed in the partially stored tables, by comparing their *rules* with those after the previous statement.

-- The properties of a table that only a scan of all rows can establish, or on which the text of the rows depends. A rule of a column,
-- an enum label or a type starts with its subject, which is also listed alone.
create or replace function synapsedb.column_rules(target regclass) returns text[] language plpgsql stable
set search_path = pg_catalog, pg_temp set quote_all_identifiers = off set jit = off as $rules$
begin
    return array(with recursive used (type) as (
            select atttypid from pg_attribute where attrelid = target and atttypid >= 16384
            union select part from used join pg_type t on t.oid = type, unnest(array[typbasetype, typelem]
                || array(select atttypid from pg_attribute where attrelid = typrelid)
                || array(select rngsubtype from pg_range where type in (rngtypid, rngmultitypid))) part where part >= 16384)
        select concat(subject, suffix) from (
            select attnum::text, unnest(array[concat_ws(' ', atttypid, atttypmod, attcollation::regcollation),
                    case when attnotnull then 'not null' end, case when attgenerated <> '' then 'generated' end])
                from pg_attribute where attrelid = target and attnum > 0 and not attisdropped
            union all select 'label' || oid, enumlabel from pg_enum where enumtypid in (table used)
            union all select 'type' || t.oid, concat(typnotnull, array(select atttypid from pg_attribute where attrelid = typrelid order by attnum))
                from pg_type t where t.oid in (table used)) r (subject, rule), unnest(array['', ' ' || rule]) suffix
        union select 'constraint ' || oid from pg_constraint k
            where (conrelid = target or contypid = any (array(table used))) and synapsedb.is_enforced(k)
                and case contype when 'f' then convalidated and conparentid = 0 when 'n' then not convalidated else contype <> 't' end
        union select concat_ws(' ', 'reference', oid, convalidated) from pg_constraint
            where oid = any (array(select tgconstraint from pg_trigger where tgrelid = target)) and confrelid = target
        union select 'key ' || conkey::text from pg_constraint where conrelid = target and contype = 'p'
        union select concat_ws(' ', 'serial', columns, sequence) from synapsedb.cross_shard_constraints(target, null) where kind = 'serial'
        order by 1);
end
$rules$;

-- Whether rows that satisfy the rules `known` can violate `rules`.
create or replace function synapsedb.needs_trial(target regclass, known text[], rules text[]) returns boolean language sql stable
set search_path = pg_catalog, pg_temp as $needs$
    select 'converted' = any (known)
        or exists (select from unnest(rules) rule
            where rule <> all (known) and (rule like 'constraint %' or split_part(rule, ' ', 1) = any (known) and rule not like 'label%'))
        or exists (select from pg_attribute
            where attrelid = target and attnum > 0 and attnum::text <> all (known) and attnotnull and not atthasmissing)
$needs$;

-- Whether the text or the primary key of a row can differ between the two. `text` and `varchar` have the same text.
create or replace function synapsedb.changes_format(known text[], rules text[]) returns boolean language sql immutable
set search_path = pg_catalog, pg_temp as $changes$
    select exists (select from unnest(known) rule, split_part(rule, ' ', 1) subject, split_part(rule, ' ', 2) type
        where rule <> all (rules) and case
            when subject <> all (rules) then subject in ('converted', 'key')
            when rule ~ '^[0-9]+ [0-9]' then not exists (select from unnest(rules) r
                where r ~ format('^%s %s ', subject, case when type in ('25', '1043') then '(25|1043)' else type end))
            else rule !~ '^[0-9]+ not null' end)
$changes$;

create or replace function synapsedb.refuse_during_move(target regclass, change text) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $refuse$
begin
    if exists (select from synapsedb.shard_replicas where relation = target and state <> 'stored') then
        raise exception 'cannot % while the shards of table % are moving', change, target
            using errcode = 'object_not_in_prerequisite_state', detail = 'Nothing was changed.',
            hint = 'Retry when synapsedb.shard_replicas shows only the state "stored".';
    end if;
end
$refuse$;

-- No node can compare the existing values of different shards.
create or replace function synapsedb.refuse_new_serial(target regclass, known text[]) returns void language sql
set search_path = pg_catalog, pg_temp as $refuse$
    select synapsedb.refuse_placement(target, 'a new unique constraint or sequence does not include the key')
    from unnest(synapsedb.column_rules(target)) rule where rule like 'serial %' and rule <> all (known)
$refuse$;

-- Whether this node has a row `t` that satisfies the condition.
create or replace function synapsedb.has_local_row(target regclass, condition text) returns boolean language plpgsql
set search_path = pg_catalog, pg_temp as $has$
begin
    return value from synapsedb.call_as(synapsedb.role_for(array[target], true), synapsedb.table_search_path(target),
        format('select exists (select from only %s t where %s)', target, condition), 'value boolean') as r (value boolean);
end
$has$;

-- Borrowing, moves and restores insert existing rows again, so these must satisfy even the checks that are NOT VALID.
create or replace function synapsedb.check_unvalidated(target regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp set datestyle = iso set extra_float_digits = 3 as $check$
declare
    checked record;
begin
    for checked in
        -- The input of a row checks its domains.
        select conname, case when contypid <> 0 then format('num_nulls(row(t.*)::text::%s) = 1', target)
            when contype = 'n' then (select format('num_nulls(t.%I) = 1', attname) from pg_attribute where (attrelid, attnum) = (target, conkey[1]))
            else format('not (%s)', pg_get_expr(conbin, conrelid)) end as violation
        from pg_constraint k where not convalidated and contype in ('c', 'n') and synapsedb.is_enforced(k)
            and (conrelid = target or contypid <> 0 and target = any (synapsedb.tables_of_type(contypid)))
    loop
        begin
            continue when not synapsedb.has_local_row(target, checked.violation);
        exception when check_violation or data_exception then
        end;
        raise exception 'the rows of partially stored table % must satisfy constraint "%", although it is NOT VALID', target, checked.conname
            using errcode = 'feature_not_supported', detail = 'Nothing was changed.', hint = 'Correct the rows first.';
    end loop;
end
$check$;

-- Called when a statement in `source` has rewritten the table with immutable values. The shard key and unique serial columns must keep
-- their values, and so must the primary key during a move, which proceeds in its order.
create or replace function synapsedb.note_conversion(target regclass, changes json, source text) returns void language plpgsql
set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $note$
declare
    converted record;
begin
    for converted in
        select c.number, c.name from synapsedb.changed_columns(changes) c, synapsedb.key_type(c.old_type::regtype) type
        where c.relation = target and not c.is_new and (
            (c.old_type = c.new_type or type = 'integer' and type = synapsedb.key_type(c.new_type::regtype) or type = c.new_type) is not true
            or exists (select from synapsedb.using_clauses(source) u where c.name = any (u.names)
                and btrim(regexp_replace(u.expression, case type when 'integer' then '::\s*((big|small)int|int(eger|[248])?)\s*$' else '$' end, '', 'i'),
                    E' \n\r\t') not in (quote_ident(c.name), format('"%s"', replace(c.name, '"', '""')))))
    loop
        if converted.number in (select key from synapsedb.distribution where relation = target
            union select columns[1] from synapsedb.cross_shard_constraints(target, null) where kind = 'serial')
        then
            perform synapsedb.refuse_placement(target, format('the conversion could change the values of key column "%s"', converted.name));
        end if;
        perform synapsedb.refuse_during_move(target, 'change the primary key')
        from pg_constraint where conrelid = target and contype = 'p' and converted.number = any (conkey);
    end loop;
    update synapsedb.placement set columns = columns || '{converted}' where relation = target;
end
$note$;

-- Rejects the new rules of a table that no trial can establish. Returns the other tables on whose rows they depend.
create or replace function synapsedb.check_new_rules(target regclass, known text[], rules text[]) returns oid[] language plpgsql
set search_path = pg_catalog, pg_temp as $check$
declare
    added constant text[] := array(select unnest(rules) except select unnest(known));
    parents constant oid[] := array(select confrelid from pg_constraint
        where conrelid = target and contype = 'f' and 'constraint ' || oid = any (added));
    reference pg_constraint;
begin
    perform synapsedb.refuse_new_serial(target, known);
    perform synapsedb.refuse_during_move(target, 'change the primary key') from unnest(added) rule where rule like 'key %';
    for reference in select * from pg_constraint
        where oid = any (array(select split_part(rule, ' ', 2)::oid from unnest(added) rule where rule like 'reference %'))
    loop
        perform synapsedb.require_updated_agents(target);
        if reference.convalidated then
            perform synapsedb.drain(array[reference.conrelid], null, true), synapsedb.check_key_validation(reference);
        end if;
    end loop;
    if synapsedb.may_have_written(parents) then
        perform synapsedb.refuse_after_writes(target);
    end if;
    return parents;
end
$check$;

-- Follows every statement, on every node. On its origin, validates the statement against all shards. `index` is one that it has created.
create or replace function synapsedb.validate_placed_tables(tag text, index oid) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $validate$
declare
    is_origin constant boolean := synapsedb.captures_ddl();
    t record;
    drained oid[];
    tried regclass[];
    reformatted regclass[];
begin
    if not is_origin and synapsedb.is_internal_ddl() then
        return;
    elsif is_origin and current_setting('transaction_isolation') <> 'read committed' then
        -- This fails if a placement has changed since the snapshot was taken.
        perform from synapsedb.placement for share;
    end if;
    for t in select relation, nodes, columns as known, rules from synapsedb.placement, synapsedb.column_rules(relation) rules
        where columns <> rules order by relation
    loop
        perform synapsedb.store_rules(t.relation, t.rules);
        continue when not is_origin;
        perform synapsedb.check_unvalidated(t.relation) where synapsedb.needs_trial(t.relation, t.known, t.rules);
        continue when t.nodes = '{}';
        drained := drained || synapsedb.check_new_rules(t.relation, t.known, t.rules);
        if tag not like 'DROP %' and synapsedb.needs_trial(t.relation, t.known, t.rules) then
            tried := tried || t.relation;
        end if;
        if synapsedb.changes_format(t.known, t.rules) then
            reformatted := reformatted || t.relation;
        end if;
    end loop;
    drained := drained || tried::oid[] || reformatted::oid[];
    for t in select relation, indisunique or indexprs is not null or indpred is not null as checks_rows
        from pg_index join synapsedb.placement on relation = indrelid
        where indexrelid = index and is_origin and (builder, build_start) is distinct from (pg_backend_pid(), statement_timestamp())
    loop
        -- Any index fails on a value that is too long. That does not justify holding up the writes.
        if t.checks_rows or not synapsedb.is_concurrent_build() and exists (select from pg_attribute where attrelid = index and attlen < 0) then
            tried := tried || t.relation;
            drained := drained || array(select t.relation::oid where t.checks_rows);
        end if;
    end loop;
    perform synapsedb.drain(drained, null, true) where drained <> '{}';
    if tried is not null then
        perform synapsedb.refuse_after_writes(relation) from synapsedb.borrowed_row where xid = pg_current_xact_id() and is_written;
        perform synapsedb.try_ddl(tried, null);
    end if;
    perform synapsedb.change_format(relation) from unnest(reformatted) relation;
end
$validate$;

create or replace function synapsedb.store_rules(target regclass, rules text[]) returns void language sql
set search_path = pg_catalog, pg_temp set datestyle = iso set intervalstyle = postgres set extra_float_digits = 3 as $store$
    update synapsedb.placement set columns = rules, initial_values = initial_values || (
        select coalesce(jsonb_object_agg(attnum, array_to_string(attmissingval, '')), '{}') from pg_attribute
        where attrelid = target and atthasmissing and not attisdropped)
    where relation = target and columns <> rules
$store$;

drop function if exists synapsedb.needs_all_rows(regclass, text[]);
revoke all on function synapsedb.validate_placed_tables(text, oid), synapsedb.note_conversion(regclass, json, text) from public;

-- Another release or another major version has stored other rules.
select synapsedb.store_rules(relation, synapsedb.column_rules(relation)) from synapsedb.placement;
