-- Writes rows without the check constraints that can reject a row which its origin has accepted (decision 063).
--
-- PostgreSQL has no setting for this. The transaction replaces the expressions in pg_constraint with TRUE, and
-- finish_owner_code() restores them before the commit, so no other transaction ever sees the replacement.

-- The original expressions. Rows never outlive their transaction. The table's own constraint supplies the replacement.
-- A row without an expression stands for the identity column with that number.
create unlogged table if not exists synapsedb.skipped_check (id oid, relation oid, expression pg_node_tree, check (true));

-- The check constraints of the domains in a table's columns, at any depth.
create or replace function synapsedb.domain_checks(relation oid) returns oid[]
language plpgsql stable set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
set plan_cache_mode = force_generic_plan as $checks$
begin
    if not exists (select from pg_attribute where attrelid = relation and atttypid >= 16384) then
        return '{}';
    end if;
    return array(
        with recursive used (type) as (
            select atttypid from pg_attribute where attrelid = relation and atttypid >= 16384
            union
            select part from used, unnest((
                select array[t.typbasetype, t.typelem] || array(select atttypid from pg_attribute where attrelid = t.typrelid)
                    || array(select rngsubtype from pg_range where t.oid in (rngtypid, rngmultitypid))
                from pg_type t where t.oid = used.type)) part
            where part >= 16384)
        select oid from pg_constraint where contypid = any (array(table used)) and contype = 'c');
end
$checks$;

-- The checks of a table that are not immutable. An update does not check an unchanged value of a domain, so a domain's check
-- also counts if it is NOT VALID or calls a function that can be replaced. The code of the table's owner runs while checks are
-- skipped, so only checks count that this role could drop.
create or replace function synapsedb.skippable_checks(relation oid) returns oid[]
language plpgsql stable set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
set plan_cache_mode = force_generic_plan as $checks$
declare
    checks constant oid[] := synapsedb.domain_checks(relation)
        || array(select oid from pg_constraint where conrelid = relation and contype = 'c');
begin
    if checks = '{}' then
        return checks;
    end if;
    return array(
        select k.oid from pg_constraint k
        where k.oid = any (checks)
            and (k.contypid = 0 or pg_has_role((select relowner from pg_class where oid = relation),
                (select typowner from pg_type where oid = k.contypid), 'usage'))
            and (k.contypid <> 0 and not k.convalidated or k.conbin::text ~ '[{](SQLVALUEFUNCTION|COERCEVIAIO|JSONEXPR) '
                or exists (
                    select from regexp_matches(k.conbin::text, ':(?:op)?funcid ([0-9]+)', 'g') called
                    where (select p.provolatile <> 'i' or k.contypid <> 0 and p.oid >= 16384
                        from pg_proc p where p.oid = called[1]::oid)))
        order by k.oid);
end
$checks$;

create or replace function synapsedb.has_skippable_checks(relation oid) returns boolean
language plpgsql stable set search_path = pg_catalog, pg_temp as $has$
begin
    return synapsedb.skippable_checks(relation) <> '{}'
        or exists (select from synapsedb.skipped_check s where s.relation = has_skippable_checks.relation);
end
$has$;

-- Skips the checks of a table that the caller has locked. A statement of as_role() must follow.
create or replace function synapsedb.skip_checks(target oid) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $skip$
declare
    skipped oid;
    number integer;
begin
    if exists (select from synapsedb.skipped_check where relation = target) then
        return;
    end if;
    foreach skipped in array synapsedb.skippable_checks(target) loop
        -- Tables can share a domain.
        continue when exists (select from synapsedb.skipped_check where id = skipped);
        insert into synapsedb.skipped_check select oid, target, conbin from pg_constraint where oid = skipped;
        perform synapsedb.put_check_expression(skipped,
            (select conbin from pg_constraint where conrelid = 'synapsedb.skipped_check'::regclass and contype = 'c'));
    end loop;
    -- Otherwise only an insert could change the column, and it would compute the generated columns again.
    for number in insert into synapsedb.skipped_check select attnum, target from pg_attribute
        where attrelid = target and attidentity = 'a' and exists (select from synapsedb.generated_inputs(target))
        returning id::integer
    loop
        perform synapsedb.override_columns(target, array[number], identity => 'd');
    end loop;
end
$skip$;

create or replace function synapsedb.restore_checks() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $restore$
begin
    if exists (select from synapsedb.skipped_check) then
        perform synapsedb.put_check_expression(id, expression) from synapsedb.skipped_check where expression is not null;
        perform synapsedb.override_columns(relation, array[id::integer], identity => 'a')
            from synapsedb.skipped_check where expression is null;
        delete from synapsedb.skipped_check;
    end if;
end
$restore$;

revoke all on function synapsedb.domain_checks(oid), synapsedb.skippable_checks(oid),
    synapsedb.has_skippable_checks(oid), synapsedb.skip_checks(oid), synapsedb.restore_checks() from public;
