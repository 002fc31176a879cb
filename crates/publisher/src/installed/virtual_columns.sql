-- PostgreSQL 18 rejects UPDATE and DELETE on a published table that has REPLICA IDENTITY FULL and a virtual generated column.

-- Raises an error if a table that is to have a conflict policy has a virtual generated column.
create or replace function synapsedb.refuse_virtual_columns(relation regclass) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $refuse$
begin
    if exists (select from pg_attribute where attrelid = relation and attgenerated = 'v') then
        raise exception 'table % cannot have both a conflict policy and a virtual generated column', relation
            using errcode = 'feature_not_supported', hint = 'Declare the column STORED.',
            detail = 'The policy requires REPLICA IDENTITY FULL, under which PostgreSQL would reject updates and deletes. '
                'Nothing was changed.';
    end if;
end
$refuse$;

create or replace function synapsedb.check_virtual_columns() returns event_trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off
set jit = off as $check$
declare
    affected record;
begin
    if not synapsedb.captures_ddl() then
        return;
    end if;
    for affected in
        select c.oid::regclass as relation, exists (
            select from synapsedb.policy p join pg_namespace n on n.nspname = p.schema_name
            where n.oid = c.relnamespace and p.table_name = c.relname and p.policy <> 'last_write_wins') as has_policy
        from unnest(synapsedb.tables_of_command()) t join pg_class c on c.oid = t
        where c.relreplident = 'f' and c.relpersistence = 'p'
            and exists (select from pg_attribute where attrelid = c.oid and attgenerated = 'v' offset 0)
    loop
        perform synapsedb.refuse_virtual_columns(affected.relation) where affected.has_policy;
        -- A dump adds the primary key later, so this cannot be an error.
        raise warning 'table % accepts no updates or deletes', affected.relation
            using detail = 'The table has REPLICA IDENTITY FULL and a virtual generated column.',
            hint = 'Use a primary key as the replica identity, or declare the column STORED.';
    end loop;
end
$check$;

do $trigger$
begin
    if pg_catalog.current_setting('server_version_num')::integer >= 180000
        and not exists (select from pg_catalog.pg_event_trigger where evtname = 'synapsedb_check_virtual_columns')
    then
        create event trigger synapsedb_check_virtual_columns on ddl_command_end when tag in ('ALTER TABLE')
            execute function synapsedb.check_virtual_columns();
        alter event trigger synapsedb_check_virtual_columns enable always;
    end if;
end
$trigger$;
