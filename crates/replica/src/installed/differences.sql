-- The tables that verification has found to differ or to be corrupt, and those that it must skip.

-- Not replicated, so a physical copy inherits it. The kind 'different' only causes a warning.
create table if not exists synapsedb.table_difference (
    relation oid primary key,
    kind text not null check (kind in ('different', 'suspect', 'corrupt')),
    found_at timestamptz not null default clock_timestamp()
);

-- Replicated.
create table if not exists synapsedb.verify_exclusion (
    schema_name text,
    table_name text,
    primary key (schema_name, table_name)
);
grant select on synapsedb.verify_exclusion to public;

-- The excluded tables and their partitions. pg_partition_tree() would wait for locks.
create or replace function synapsedb.excluded_relations() returns setof oid
language sql stable set search_path = pg_catalog, pg_temp as $excluded$
    with recursive tree (relation) as (
        select c.oid from synapsedb.verify_exclusion
        join pg_namespace n on n.nspname = schema_name::name
        join pg_class c on c.relname = table_name::name and c.relnamespace = n.oid
        union
        select inhrelid from tree join pg_inherits on inhparent = relation join pg_class c on c.oid = inhrelid where c.relispartition)
    table tree
$excluded$;

call synapsedb.ensure_view('synapsedb.differing_table', $differing$
    select n.nspname::text as schema_name, c.relname::text as table_name, kind, found_at
    from synapsedb.table_difference
    join pg_catalog.pg_class c on c.oid = relation and c.relpersistence = 'p' and c.relispopulated
    join pg_catalog.pg_namespace n on n.oid = c.relnamespace
    where kind = 'corrupt' or relation not in (select synapsedb.excluded_relations())
$differing$);
grant select on synapsedb.differing_table to pg_database_owner;

create or replace function synapsedb.set_verification(relation regclass, enabled boolean) returns void
language plpgsql strict set search_path = pg_catalog, pg_temp as $invoker$
declare
    ignored text;
begin
    ignored := synapsedb.set_verification_as(current_user, relation, enabled) as verified;
end
$invoker$;

create or replace function synapsedb.set_verification_as(claimed name, relation regclass, enabled boolean) returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp as $set$
declare
    caller constant name := synapsedb.verified_caller(claimed);
begin
    perform synapsedb.require_table_owner(caller, relation);
    if not exists (select from pg_class where oid = relation and relkind in ('r', 'p', 'm')) then
        raise exception '% is not a table or materialized view', relation using errcode = 'wrong_object_type';
    end if;
    if enabled then
        -- This also removes the names of dropped tables, which cannot be specified.
        delete from synapsedb.verify_exclusion where coalesce(synapsedb.relation_oid(schema_name, table_name) = relation, true);
    else
        insert into synapsedb.verify_exclusion
        select nspname, relname from pg_class c join pg_namespace n on n.oid = relnamespace where c.oid = relation
        on conflict do nothing;
    end if;
end
$set$;
