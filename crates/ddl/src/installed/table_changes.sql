-- Finds what the running ALTER TABLE has changed. Event triggers report only the table, so the catalogs are read twice: a stable
-- function that a stable trigger function calls uses the snapshot from the start of the statement, and a volatile one takes a new
-- snapshot. If another transaction has altered the table since that start, the result can list too much, but never too little.

create or replace function synapsedb.with_descendants(tables oid[]) returns oid[]
language plpgsql volatile set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $descendants$
begin
    return array(with recursive family (member) as (
        select unnest(tables) union select inhrelid from family join pg_inherits on inhparent = member) table family);
end
$descendants$;

-- The column definitions that this transaction has written.
create or replace function synapsedb.written_columns(tables oid[]) returns table (relation oid, number smallint, version tid)
language plpgsql volatile rows 5 set search_path = pg_catalog, pg_temp as $columns$
begin
    return query select attrelid, attnum, ctid from pg_attribute
        where attrelid = any (tables) and attnum > 0 and not attisdropped and synapsedb.is_own_xid(xmin);
end
$columns$;

create or replace function synapsedb.written_partitions(parents oid[]) returns setof oid
language plpgsql volatile rows 1 set search_path = pg_catalog, pg_temp as $partitions$
begin
    return query select inhrelid from pg_inherits where inhparent = any (parents) and synapsedb.is_own_xid(xmin);
end
$partitions$;

-- Stores the result in the parameters synapsedb.changed_columns and synapsedb.attached.
create or replace function synapsedb.note_table_changes(tag text) returns boolean
language plpgsql stable security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
set plan_cache_mode = force_generic_plan as $note$
declare
    tables oid[] := array(select distinct objid from pg_event_trigger_ddl_commands()
        where classid = 'pg_class'::regclass and object_type not in ('sequence', 'index') and schema_name <> 'pg_temp');
    rewritten oid[];
    columns text;
    attached text;
begin
    if current_setting('transaction_isolation') in ('repeatable read', 'serializable') then
        perform synapsedb.check_snapshot_of(tables);
    end if;
    if exists (select from synapsedb.written_columns(tables) w
        where w.version is distinct from (select ctid from pg_attribute where (attrelid, attnum) = (w.relation, w.number)))
    then
        if tag = 'ALTER TYPE' then
            tables := tables || array(select t.oid from pg_class c join pg_class t on t.reloftype = c.reltype where c.oid = any (tables));
        end if;
        tables := synapsedb.with_descendants(tables);
        -- Only catalogs are read, because reading a table could make a serializable transaction fail.
        rewritten := array(select t from unnest(tables) t where pg_relation_filenode(t) is not null and not exists (
            select from pg_class c where c.oid = t and (relfilenode = pg_relation_filenode(t) or relpersistence <> 'p')));
        select json_agg(json_build_object('relation', w.relation, 'number', w.number, 'is_new', a.attnum is null,
                'is_rewritten', w.relation = any (rewritten),
                'old_type', case when synapsedb.is_own_xid(a.xmax) then format_type(a.atttypid, a.atttypmod) end))
            into columns
            from synapsedb.written_columns(tables) w
            left join pg_attribute a on (a.attrelid, a.attnum) = (w.relation, w.number)
            where a.ctid is distinct from w.version;
    else
        select child into attached from synapsedb.written_partitions(tables) child
            where not exists (select from pg_inherits where inhrelid = child and inhparent = any (tables)
                and synapsedb.is_own_xid(xmin));
    end if;
    return set_config('synapsedb.changed_columns', coalesce(columns, ''), true)
        || set_config('synapsedb.attached', coalesce(attached, ''), true) <> '';
end
$note$;

-- The columns in a value of synapsedb.changed_columns. `old_type` is null if it is unknown, and `expression` is the stored form of
-- the column's generation expression or default, or else of its domain's default.
create or replace function synapsedb.changed_columns(changes json)
returns table (relation regclass, number smallint, name name, is_new boolean, is_rewritten boolean, old_type text, new_type text,
    is_generated boolean, is_identity boolean, expression text)
language plpgsql rows 5 set search_path = pg_catalog, pg_temp set enable_hashjoin = off set enable_mergejoin = off as $changed$
begin
    return query select c.relation::regclass, c.number, a.attname, c.is_new, c.is_rewritten, c.old_type,
            format_type(a.atttypid, a.atttypmod), a.attgenerated <> '', a.attidentity <> '',
            coalesce((select adbin from pg_attrdef where (adrelid, adnum) = (a.attrelid, a.attnum)),
                (select typdefaultbin from pg_type where oid = a.atttypid))::text
        from json_to_recordset(changes) c (relation oid, number smallint, is_new boolean, is_rewritten boolean, old_type text)
        join pg_attribute a on (a.attrelid, a.attnum) = (c.relation, c.number)
        where a.attgenerated <> 'v' and synapsedb.is_own_xid(a.xmin);
end
$changed$;

revoke all on function synapsedb.written_columns(oid[]), synapsedb.written_partitions(oid[]),
    synapsedb.changed_columns(json) from public;
grant execute on function synapsedb.note_table_changes(text) to public;
