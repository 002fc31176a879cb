-- A failed CREATE INDEX CONCURRENTLY leaves an invalid index on its node only. REINDEX can make that index valid
-- without firing an event trigger. This script detects that, so that the other nodes also build and enforce the index.
-- Indexes are tracked by name, because REINDEX CONCURRENTLY changes the OID.
create table if not exists synapsedb.invalid_index (name text primary key);

-- A concurrent build commits its invalid index before it starts. A row in this table defers a trigger to that commit, so the index
-- is noted even if the build fails and REINDEX follows before the agent's next check.
create unlogged table if not exists synapsedb.index_build ();

create or replace function synapsedb.note_index_build() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $note$
begin
    delete from synapsedb.index_build;
    insert into synapsedb.invalid_index
        select i.indexrelid::regclass::text from pg_index i join pg_class c on c.oid = i.indexrelid
        where not i.indisvalid and i.xmin = pg_current_xact_id()::xid and c.relkind = 'i' and c.relpersistence <> 't'
        on conflict do nothing;
    return null;
end
$note$;

do $trigger$
begin
    if not exists (select from pg_catalog.pg_trigger where tgrelid = 'synapsedb.index_build'::pg_catalog.regclass) then
        create constraint trigger note_index_build after insert on synapsedb.index_build initially deferred
            for each row execute function synapsedb.note_index_build();
    end if;
end
$trigger$;

-- Replicates the indexes that have become valid, with the changes that were made to them while they were invalid.
create or replace function synapsedb.tell_repaired_indexes() returns void language plpgsql set search_path = pg_catalog, pg_temp as $tell$
declare
    definition text;
    owner name;
begin
    for definition, owner in
        with gone as (
            delete from synapsedb.invalid_index n
                where not exists (select from pg_index i where i.indexrelid = to_regclass(n.name) and not i.indisvalid)
                returning n.name)
        select concat_ws('; ', pg_get_indexdef(c.oid),
            (select format('alter index %s set tablespace %I', gone.name, spcname) from pg_tablespace where oid = c.reltablespace),
            (select string_agg(format('alter index %s alter %s set statistics %s', gone.name, attnum, attstattarget), '; ')
                from pg_attribute where attrelid = c.oid and attstattarget >= 0),
            'comment on index ' || gone.name || ' is ' || quote_literal(obj_description(c.oid, 'pg_class'))),
            pg_get_userbyid(c.relowner)
        from gone join pg_class c on c.oid = to_regclass(gone.name)
        where c.relkind = 'i'
    loop
        perform synapsedb.tell_statement('CREATE INDEX',
            regexp_replace(definition, '^(CREATE (UNIQUE )?INDEX) ', E'\\1 IF NOT EXISTS '), owner);
    end loop;
exception when serialization_failure then
    -- Another transaction has done this since the caller took its snapshot.
    null;
end
$tell$;

-- CREATE TABLE ... LIKE also copies invalid indexes, and the copies are valid.
create or replace function synapsedb.publish_copied_indexes() returns void language plpgsql set search_path = pg_catalog, pg_temp as $copied$
begin
    if exists (select from synapsedb.invalid_index) then
        insert into synapsedb.invalid_index
            select objid::regclass::text from pg_event_trigger_ddl_commands() where object_type = 'index' on conflict do nothing;
        perform synapsedb.tell_repaired_indexes();
    end if;
end
$copied$;

-- Returns whether the current statement alters an invalid index, which the other nodes may not have. Raises an error if the
-- statement makes another object depend on such an index.
create or replace function synapsedb.check_invalid_indexes(tag text) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $check$
declare
    command record;
    invalid regclass;
    alters_invalid boolean := false;
begin
    for command in
        select c.oid, c.relkind, c.relreplident from pg_event_trigger_ddl_commands() d join pg_class c on c.oid = d.objid
        where d.classid = 'pg_class'::regclass
    loop
        if command.relkind = 'i' and tag = 'CREATE INDEX' then
            -- The build has succeeded, and the statement itself is replicated.
            delete from synapsedb.invalid_index where name = command.oid::regclass::text;
        elsif command.relkind = 'i' then
            if not (select indisvalid from pg_index where indexrelid = command.oid) then
                alters_invalid := true;
                insert into synapsedb.invalid_index values (command.oid::regclass::text) on conflict do nothing;
            end if;
        elsif command.relkind = 'I' and tag in ('CREATE INDEX', 'ALTER INDEX') then
            -- A valid index has only valid partitions.
            continue when (select indisvalid from pg_index where indexrelid = command.oid);
            with recursive attached (child) as (
                select command.oid
                union all
                select i.inhrelid from pg_inherits i join attached on i.inhparent = child where synapsedb.is_own_xid(i.xmin))
            select child into invalid from attached
                where (select relkind = 'i' from pg_class where oid = child)
                    and not (select indisvalid from pg_index where indexrelid = child)
                limit 1;
        elsif tag = 'ALTER TABLE' and command.relkind = 'r' and command.relreplident = 'i' then
            select indexrelid into invalid from pg_index where indrelid = command.oid and indisreplident and not indisvalid;
        end if;
        if invalid is not null then
            raise exception 'cannot use invalid index % in a replicated statement', invalid
                using errcode = 'object_not_in_prerequisite_state',
                detail = 'An index whose build failed exists on this node only. The statement was rolled back.',
                hint = 'Rebuild the index with REINDEX or drop it, then run the statement again.';
        end if;
    end loop;
    return alters_invalid;
end
$check$;

-- Also notes the indexes that are being built: the other nodes have them already when they become valid.
create or replace function synapsedb.tell_indexes() returns void language plpgsql set search_path = pg_catalog, pg_temp as $tell$
begin
    perform synapsedb.tell_repaired_indexes();
    insert into synapsedb.invalid_index
        select i.indexrelid::regclass::text from pg_index i join pg_class c on c.oid = i.indexrelid
        where not i.indisvalid and c.relkind = 'i' and c.relpersistence = 'p'
            and not exists (select from synapsedb.pending_ddl p join pg_namespace n on n.nspname = p.schema_name
                where (n.oid, p.index_name) = (c.relnamespace, c.relname))
        on conflict do nothing;
end
$tell$;
revoke all on function synapsedb.tell_indexes(), synapsedb.tell_repaired_indexes(), synapsedb.check_invalid_indexes(text),
    synapsedb.note_index_build(), synapsedb.publish_copied_indexes() from public;
