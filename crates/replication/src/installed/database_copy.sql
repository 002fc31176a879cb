-- Puts the initial contents of an additional database into its stream, in one transaction.

-- The relations whose contents are copied.
create or replace function synapsedb.copied_relations(kind "char") returns setof regclass language sql stable
set search_path = pg_catalog, pg_temp as $copied$
    select oid from pg_class
    where oid >= 16384 and relkind = kind and relpersistence = 'p'
        and (relnamespace <> 'synapsedb'::regnamespace or relname in ('policy', 'migration'))
    order by oid
$copied$;

-- Runs on the other nodes before the definitions, which need the owner's privileges.
create or replace function synapsedb.set_database_owner(owner name) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $owner$
begin
    execute format('alter database %I owner to %I', current_database(), owner);
    perform synapsedb.agree_global(kind, name, definition, '{}', object) from synapsedb.globals_now();
end
$owner$;

-- Excludes DDL and writers. Returns a position that follows every commit that the copy contains.
create or replace function synapsedb.begin_database_copy() returns text language plpgsql
set search_path = pg_catalog, pg_temp as $begin$
declare
    relation regclass;
begin
    lock table synapsedb.ddl_lock, synapsedb.ddl in exclusive mode;
    for relation in select synapsedb.copied_relations('r') loop
        execute format('lock table only %s in share mode', relation);
    end loop;
    perform synapsedb.tell_statement('ALTER DATABASE', format('select synapsedb.set_database_owner(%L)', pg_get_userbyid(datdba)),
        current_user)
    from pg_database where datname = current_database();
    perform synapsedb.tell_statement('DROP SCHEMA', 'drop schema public', current_user) where to_regnamespace('public') is null;
    perform synapsedb.tell_statement('GRANT', 'grant create on schema public to public', current_user)
    where to_regnamespace('public') is not null;
    return pg_logical_emit_message(true, 'synapsedb.flush', '');
end
$begin$;

-- Has the other nodes run a statement of pg_dump as a role. Without a role, it runs as the owner of `extension` or as the agent.
create or replace function synapsedb.copy_statement(tag text, statement text, role text, extension text, settings jsonb)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $statement$
begin
    role := coalesce((select pg_get_userbyid(extowner) from pg_extension where extname = extension), role, current_user);
    perform synapsedb.tell_ddl(json_build_object('tag', tag, 'query', statement, 'ordinal', 1, 'whole', true, 'role', role,
        'search_path', case when tag ~ 'INDEX$' then 'pg_catalog, public, pg_temp' else 'pg_catalog, pg_temp' end,
        'settings', settings || jsonb_build_object('synapsedb.creator', (select node::text from synapsedb.node),
            'synapsedb.ordinary_role', (not pg_has_role(role::name, 10::oid, 'usage'))::text))::text);
end
$statement$;

create or replace function synapsedb.copy_database_rows() returns void language plpgsql
set search_path = pg_catalog, pg_temp as $rows$
declare
    relation regclass;
    state record;
begin
    for relation in select synapsedb.copied_relations('r') loop
        -- The script of an extension may have filled the table.
        if exists (select from pg_depend where (classid, objid, deptype) = ('pg_class'::regclass, relation, 'e') and refobjid > 16383) then
            perform synapsedb.publish_discard(relation);
        end if;
        perform synapsedb.publish_rows(relation, null);
    end loop;
    for relation in select oid from synapsedb.copied_relations('m') r join pg_class on oid = r
        where relispopulated and not exists (select from pg_depend where (classid, objid, deptype) = ('pg_class'::regclass, r, 'e'))
    loop
        perform synapsedb.tell_statement('ALTER TABLE', format('select synapsedb.set_view_writable(%L, true)', relation), current_user);
        perform synapsedb.publish_rows(relation, null);
        perform synapsedb.tell_statement('ALTER TABLE', format('select synapsedb.set_view_writable(%L, false)', relation), current_user);
    end loop;
    for relation in select synapsedb.copied_relations('S') loop
        execute format('select last_value, is_called from %s', relation) into state;
        perform synapsedb.tell_statement('ALTER SEQUENCE', format('select synapsedb.continue_sequence(%L, %L, %s)',
            relation, state.last_value, (select node from synapsedb.node)), current_user)
        from pg_sequence where seqrelid = relation and (state.is_called or state.last_value <> seqstart);
    end loop;
end
$rows$;

-- Runs on the other nodes: moves a copied sequence above the value that it has on its creator.
create or replace function synapsedb.continue_sequence(relation regclass, value bigint, creator integer) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $continue$
begin
    delete from synapsedb.sequence where sequence = relation;
    perform setval(relation, value);
    perform synapsedb.place_sequence_of(relation, creator);
end
$continue$;

create or replace function synapsedb.end_database_copy() returns void language plpgsql
set search_path = pg_catalog, pg_temp as $end$
begin
    perform synapsedb.publish_large_object(oid) from pg_largeobject_metadata;
    perform synapsedb.tell_statement('ALTER TABLE', format('select synapsedb.set_distribution(%L, %L)', relation, key), current_user)
    from synapsedb.distributed_tables;
    update synapsedb.additional_database set has_contents = true;
    perform synapsedb.settle_globals(true, false);
    perform synapsedb.tell_statement('ALTER TABLE', 'update synapsedb.additional_database set has_contents = true', current_user);
end
$end$;

revoke all on function synapsedb.set_database_owner(name), synapsedb.begin_database_copy(),
    synapsedb.copy_statement(text, text, text, text, jsonb), synapsedb.copy_database_rows(),
    synapsedb.continue_sequence(regclass, bigint, integer), synapsedb.end_database_copy() from public;
