-- Sets and shows the conflict policies of tables, which are replicated like rows. A new replica identity invalidates no
-- write, so the table is not drained.
create or replace function synapsedb.set_policy(relation regclass, policy text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $invoker$
declare
    ignored text;
begin
    ignored := synapsedb.set_policy_as(current_user, relation, policy) as verified;
end
$invoker$;

create or replace function synapsedb.set_policy_as(claimed name, relation regclass, policy text) returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp set synapsedb.ddl_drain = off
set standard_conforming_strings = on as $policy$
declare
    caller constant name := synapsedb.verified_caller(claimed);
    described record;
    wanted text := btrim(policy);
    -- Any write may take part in a later conflict resolution, which needs the complete row.
    full_rows boolean := wanted <> 'last_write_wins';
begin
    select n.nspname, c.relname, c.relkind, c.relreplident into strict described
        from pg_class c join pg_namespace n on n.oid = c.relnamespace where c.oid = relation;
    perform synapsedb.require_table_owner(caller, relation);
    if described.relkind <> 'r' then
        raise exception '% is not an ordinary table', relation
            using hint = 'Set the policy on each partition.', errcode = 'wrong_object_type';
    end if;
    if not exists (select from pg_index where indrelid = relation and indisprimary) then
        raise exception 'table % has no primary key, which a conflict policy requires', relation
            using errcode = 'object_not_in_prerequisite_state';
    end if;
    if wanted !~ '^(last_write_wins(\s*,\s*delta\(.+\))?|first_write_wins|merge_columns|origin_wins\(\d+\)|function\(.+\))$' then
        raise exception 'invalid conflict policy "%"', policy using errcode = 'invalid_parameter_value',
            hint = 'last_write_wins, first_write_wins, origin_wins(NODE), merge_columns, function(SCHEMA.NAME) of two jsonb.';
    end if;
    perform synapsedb.refuse_virtual_columns(relation) where full_rows;
    if full_rows and described.relreplident <> 'f' then
        execute format('alter table %s replica identity full', relation);
    elsif not full_rows and described.relreplident = 'f' then
        execute format('alter table %s replica identity default', relation);
    end if;
    -- The default is stored too, to show that the table has had a policy.
    insert into synapsedb.policy values (described.nspname, described.relname, wanted)
        on conflict on constraint policy_pkey do update set policy = excluded.policy;
end
$policy$;

-- Declares a delta column, in which concurrent updates are added together.
create or replace function synapsedb.set_delta(relation regclass, column_name text) returns void
language plpgsql set search_path = pg_catalog, pg_temp
set standard_conforming_strings = on as $delta$
declare
    known text;
    type_name regtype;
begin
    select atttypid into type_name from pg_attribute
        where attrelid = relation and attname = column_name and attnum > 0 and not attisdropped;
    if not found then
        raise exception 'table % has no column "%"', relation, column_name using errcode = 'undefined_column';
    end if;
    if type_name not in ('int2'::regtype, 'int4', 'int8', 'numeric', 'float4', 'float8', 'money') then
        raise exception 'column "%" cannot be a delta column: type % is not numeric', column_name, type_name
            using errcode = 'datatype_mismatch';
    end if;
    select p.policy into known from synapsedb.policy p join pg_class c on c.relname = p.table_name
        join pg_namespace n on n.oid = c.relnamespace and n.nspname = p.schema_name where c.oid = relation;
    if known is not null and known not like 'last_write_wins%' then
        raise exception 'table % has the policy %, but delta columns require last_write_wins', relation, known
            using errcode = 'object_not_in_prerequisite_state';
    end if;
    perform synapsedb.set_policy(relation, case
        when known like '%delta(%' then regexp_replace(known, '\)$', format(', "%s")', replace(column_name, '"', '""')))
        else format('last_write_wins, delta("%s")', replace(column_name, '"', '""')) end);
end
$delta$;

-- The conflict policy of every table.
create or replace function synapsedb.policies() returns table (relation regclass, policy text)
language sql stable set search_path = pg_catalog, pg_temp as $policies$
    select c.oid::regclass, coalesce(p.policy, 'last_write_wins')
    from pg_class c join pg_namespace n on n.oid = c.relnamespace
    left join synapsedb.policy p on p.schema_name = n.nspname and p.table_name = c.relname
    where c.relkind = 'r' and c.relpersistence = 'p' and n.nspname not in ('synapsedb', 'pg_catalog', 'information_schema')
    order by 1
$policies$;

drop function if exists synapsedb.run_merge(text, regclass, jsonb, jsonb);
