-- Records the dropped columns and table rewrites that other nodes may not have seen when they wrote. Every row of a
-- rewritten table has the rewriting transaction as its xmin, so apply workers must look up the previous writer. Not
-- replicated.

-- The xmin of an entry of a rewrite (without a column) is the xmin of the rows that it has stored.
create table if not exists synapsedb.altered (
    id bigint generated always as identity primary key,
    relation oid not null,
    dropped_column text
);

grant select on synapsedb.altered to public;

create or replace function synapsedb.note_rewrite() returns event_trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $note$
begin
    insert into synapsedb.altered (id, relation) overriding system value
        select synapsedb.entry_number(), oid from pg_class where oid = pg_event_trigger_table_rewrite_oid() and relpersistence = 'p';
    if not found and pg_event_trigger_table_rewrite_reason() & 1 <> 0 then
        -- SET LOGGED: see table_copy.sql.
        perform set_config('synapsedb.logged', pg_event_trigger_table_rewrite_oid()::text, true);
    end if;
end
$note$;

-- Records only the columns that all nodes drop. A column that was dropped on this node alone counts as missing.
create or replace function synapsedb.note_dropped_columns() returns event_trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $note$
begin
    if not synapsedb.captures_ddl() and not pg_replication_origin_session_is_setup() then
        return;
    end if;
    insert into synapsedb.altered (id, relation, dropped_column) overriding system value
        select synapsedb.entry_number(), objid, address_names[3] from pg_event_trigger_dropped_objects()
        where object_type = 'table column' and not is_temporary;
    -- A cascade can remove a column of the primary key.
    if found and tg_tag like 'DROP %' then
        perform synapsedb.identify_locally(c.oid) from pg_class c where relkind in ('r', 'p') and relpersistence = 'p'
            and c.oid in (select objid from pg_event_trigger_dropped_objects() where object_type = 'table column');
    end if;
end
$note$;

-- The stream names a table by its schema, but renaming a schema neither waits for the writers of its tables nor invalidates
-- them, so that logical decoding would keep sending the old name.
create or replace function synapsedb.refresh_schema_tables() returns event_trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $refresh$
declare
    tables constant oid[] := array(
        select c.oid from pg_class c join pg_event_trigger_ddl_commands() command on c.relnamespace = command.objid
        where c.relkind in ('r', 'p') and c.relpersistence = 'p');
begin
    perform synapsedb.await_local_writers(tables);
    perform synapsedb.invalidate_relations(tables);
end
$refresh$;

-- The transactions that have rewritten a table or its descendants. It is called while a statement is planned, whose
-- snapshot may be older than the lock for which it has waited. A volatile function takes a new snapshot.
create or replace function synapsedb.rewriters_now(relation oid) returns xid[]
language plpgsql volatile set search_path = pg_catalog, pg_temp as $now$
begin
    return (with recursive family (member) as (
            select rewriters_now.relation union select inhrelid from pg_inherits join family on inhparent = member)
        select coalesce(array_agg(r.xmin), '{}') from synapsedb.altered r
            where r.dropped_column is null and r.relation in (select member from family));
end
$now$;

-- Declared immutable, so that the planner evaluates it and execution costs nothing. Like every change of a table, a
-- rewrite invalidates the cached plans on it.
create or replace function synapsedb.rewriters(relation oid) returns xid[]
language plpgsql immutable set search_path = pg_catalog, pg_temp as $rewriters$
begin
    return synapsedb.rewriters_now(rewriters.relation);
end
$rewriters$;

-- Whether a column is null in the rows that precede it, whatever its default is now. The default with which a column was added is
-- either its missing value, or was stored by a rewrite. The table's file is then newer than that default, and has a higher OID.
-- A default that was created together with the table, as its system columns were, has always applied.
create or replace function synapsedb.is_initially_null(relation oid, number smallint) returns boolean
language sql stable strict set search_path = pg_catalog, pg_temp as $null$
    select not (a.atthasmissing or a.attnotnull or t.typnotnull) and c.relkind = 'r' and a.attgenerated = ''
        and t.typdefault is null and (d.oid is null or d.oid > c.relfilenode
            and d.xmin <> (select xmin from pg_attribute where (attrelid, attnum) = (relation, -1)))
    from pg_attribute a join pg_class c on c.oid = a.attrelid join pg_type t on t.oid = a.atttypid
    left join pg_attrdef d on (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
    where (a.attrelid, a.attnum) = (relation, number)
$null$;

-- The current number of a table's columns, including dropped ones.
create or replace function synapsedb.columns_now(relation oid) returns integer
language sql volatile set search_path = pg_catalog, pg_temp
as 'select relnatts::integer from pg_class where oid = columns_now.relation';

-- Raises an error if a column was added since the statement was built. The planner evaluates this function too, so the
-- statement fails even before the agent has learned of the change.
create or replace function synapsedb.shaped(relation oid, columns integer) returns boolean
language plpgsql immutable set search_path = pg_catalog, pg_temp as $shaped$
begin
    if synapsedb.columns_now(shaped.relation) <> shaped.columns then
        raise exception using errcode = 'SY001', message = 'the table has another column since the statement was made';
    end if;
    return true;
end
$shaped$;
-- Statements that run as a table's owner call them.
grant execute on function synapsedb.rewriters_now(oid), synapsedb.rewriters(oid), synapsedb.columns_now(oid),
    synapsedb.shaped(oid, integer) to public;
