-- Writes rows without the check constraints that can reject a row which its origin has accepted (decision 063).
--
-- PostgreSQL has no setting for this. The transaction replaces the expressions in pg_constraint with TRUE, and
-- finish_owner_code() restores them before the commit, so no other transaction ever sees the replacement.

-- The original expressions. Rows never outlive their transaction. The table's own constraint supplies the replacement.
-- A row without an expression stands for the identity column with that number.
create unlogged table if not exists synapsedb.skipped_check (id oid, relation oid, expression pg_node_tree, check (true));
-- A row without an ID stands for the NOT NULL constraint of a domain.
call synapsedb.ensure_column('synapsedb.skipped_check', 'domain', 'oid');
call synapsedb.ensure_column('synapsedb.skipped_check', 'was_not_null', 'boolean');

-- The domains in a table's columns, at any depth.
create or replace function synapsedb.column_domains(relation oid) returns oid[]
language plpgsql stable set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
set plan_cache_mode = force_generic_plan as $domains$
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
        select oid from pg_type where oid = any (array(table used)) and typtype = 'd');
end
$domains$;

-- The check constraints of those domains.
create or replace function synapsedb.domain_checks(relation oid) returns oid[]
language plpgsql stable set search_path = pg_catalog, pg_temp as $checks$
declare
    domains constant oid[] := synapsedb.column_domains(relation);
begin
    if domains = '{}' then
        return domains;
    end if;
    return array(select oid from pg_constraint where contypid = any (domains) and contype = 'c');
end
$checks$;

-- Whether one of those domains is NOT NULL. Any role can store a null in it nevertheless, for example from an outer join,
-- so skipping that constraint needs no privilege on the domain.
create or replace function synapsedb.has_not_null_domain(relation oid) returns boolean
language plpgsql stable set search_path = pg_catalog, pg_temp as $has$
declare
    domains constant oid[] := synapsedb.column_domains(relation);
begin
    if domains = '{}' then
        return false;
    end if;
    return exists (select from pg_type where oid = any (domains) and typnotnull)
        or exists (select from synapsedb.skipped_check where domain = any (domains) and was_not_null);
end
$has$;

-- The checks of a table that are not immutable. An update does not check an unchanged value of a domain, so a domain's check
-- also counts if it is NOT VALID or calls a function that can be replaced. The same holds if it may reject a null. The code
-- of the table's owner runs while checks are skipped, so only checks count that this role could drop or that equal NOT NULL.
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
                (select typowner from pg_type where oid = k.contypid), 'usage')
                or synapsedb.tree_is_not_null_check(k.conbin::text))
            and (k.contypid <> 0 and not k.convalidated or synapsedb.tree_has_node(k.conbin::text, 'SQLVALUEFUNCTION|COERCEVIAIO|JSONEXPR')
                or k.contypid <> 0 and synapsedb.tree_has_node(k.conbin::text, '(NULL|BOOLEAN)TEST|(COALESCE|CASE|DISTINCT|MINMAX)EXPR')
                or exists (
                    select from synapsedb.tree_calls(k.conbin::text) called
                    where (select bool_or(p.provolatile <> 'i' or k.contypid <> 0 and (p.oid >= 16384 or not p.proisstrict))
                        from pg_proc p where p.oid = called.function)))
        order by k.oid);
end
$checks$;

create or replace function synapsedb.has_skippable_checks(relation oid) returns boolean
language plpgsql stable set search_path = pg_catalog, pg_temp as $has$
begin
    return synapsedb.skippable_checks(relation) <> '{}' or synapsedb.has_not_null_domain(relation)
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
    if synapsedb.has_not_null_domain(target) then
        -- A domain caches the constraints of its base domain, so all domains are updated.
        insert into synapsedb.skipped_check (domain, relation, was_not_null) select oid, target, typnotnull from pg_type
            where oid = any (synapsedb.column_domains(target)) order by oid for no key update;
        perform synapsedb.override_domain(domain, false) from synapsedb.skipped_check where relation = target;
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
            from synapsedb.skipped_check where expression is null and domain is null;
        perform synapsedb.override_domain(domain, bool_or(was_not_null))
            from synapsedb.skipped_check where domain is not null group by domain;
        delete from synapsedb.skipped_check;
    end if;
end
$restore$;

revoke all on function synapsedb.column_domains(oid), synapsedb.has_not_null_domain(oid),
    synapsedb.domain_checks(oid), synapsedb.skippable_checks(oid),
    synapsedb.has_skippable_checks(oid), synapsedb.skip_checks(oid), synapsedb.restore_checks() from public;
