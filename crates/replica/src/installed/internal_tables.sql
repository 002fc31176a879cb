-- Protects the internal tables from tools that empty every table of a database. This prevents accidents; it does not restrict a
-- determined superuser. Such tools often set session_replication_role, so the triggers are enabled ALWAYS.

drop function if exists synapsedb.refuse_truncate() cascade;

-- The functions of this schema appear in the context with their qualified names.
create or replace function synapsedb.refuse_removal() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $refuse$
declare
    context text;
begin
    -- The agent deletes rows too often for is_agent_login().
    if tg_op = 'DELETE' and current_setting('application_name') ~ '^synapsedb($|[ :_])' then
        return null;
    end if;
    get diagnostics context = pg_context;
    if replace(context, '"', '') !~ 'synapsedb[.](?!refuse_removal)[a-z_]+[(]' and not synapsedb.is_agent_login() then
        raise exception 'cannot % internal table %', case tg_op when 'DELETE' then 'delete from' else 'truncate' end, tg_relid::regclass
            using errcode = 'insufficient_privilege', detail = 'Replication depends on its rows. No rows were removed.',
                hint = 'Exclude the schema "synapsedb".';
    end if;
    return null;
end
$refuse$;

-- ENABLE TRIGGER ALL is refused too, because it resets the mode ALWAYS.
create or replace function synapsedb.refuse_trigger_change() returns event_trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $refuse$
declare
    relation regclass;
begin
    for relation in select objid from pg_event_trigger_ddl_commands() where schema_name = 'synapsedb' loop
        if exists (select from pg_trigger where tgrelid = relation
                and (tgenabled = 'D' or tgenabled <> 'A' and tgfoid = 'synapsedb.refuse_removal'::regproc))
            and not synapsedb.is_agent_login()
        then
            raise exception 'cannot enable or disable the triggers of internal table %', relation
                using errcode = 'insufficient_privilege', detail = 'Replication depends on them. No trigger was changed.',
                    hint = 'Exclude the schema "synapsedb".';
        end if;
    end loop;
end
$refuse$;

-- Refuses the commands of scripts that loop over all schemas, sequences, indexes, constraints or triggers.
create or replace function synapsedb.refuse_internal_change() returns event_trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $refuse$
declare
    change text;
    context text;
begin
    -- Installations and apply workers.
    if current_setting('session_replication_role') = 'replica' and current_setting('synapsedb.endpoint', true) is distinct from 'on' then
        return;
    elsif tg_event = 'sql_drop' then
        select format('drop internal %s %s', object_type, object_identity) into change from pg_event_trigger_dropped_objects()
        where original and address_names[1] = 'synapsedb';
    elsif tg_tag = 'ALTER SEQUENCE' then
        select 'alter internal sequence ' || object_identity into change from pg_event_trigger_ddl_commands() where schema_name = 'synapsedb';
    elsif not has_schema_privilege('public', 'synapsedb', 'usage') then
        change := 'revoke USAGE on internal schema synapsedb from PUBLIC';
    end if;
    if change is null then
        return;
    end if;
    get diagnostics context = pg_context;
    if replace(context, '"', '') !~ 'synapsedb[.](?!refuse_internal_change)[a-z_]+[(]' and not synapsedb.is_agent_login() then
        raise exception 'cannot %', change
            using errcode = 'insufficient_privilege', detail = 'Replication depends on it. Nothing was changed.',
                hint = 'Exclude the schema "synapsedb".';
    end if;
end
$refuse$;

-- Makes the system views that list tables, views and sequences omit the internal ones, or restores their definitions.
create or replace function synapsedb.set_listing_filters(is_filtered boolean) returns void language plpgsql
set search_path = pg_catalog, pg_temp set quote_all_identifiers = off as $filters$
declare
    -- The alias of synapsedb.subscription. pglogical's own relation of that name is a table.
    alias constant text := $$('pglogical', 'subscription', 'VIEW')$$;
    listing record;
    query text;
begin
    for listing in select *
        from (values ('pg_catalog.pg_tables', 'schemaname', null),
                ('pg_catalog.pg_views', 'schemaname', $$viewname, 'VIEW'$$),
                ('pg_catalog.pg_sequences', 'schemaname', null),
                ('information_schema.tables', 'table_schema', 'table_name, table_type'),
                ('information_schema.views', 'table_schema', $$table_name, 'VIEW'$$),
                ('information_schema.sequences', 'sequence_schema', null)) v (name, schema_column, name_and_type),
            pg_get_viewdef(to_regclass(name)) definition
        where case when is_filtered then definition !~ 'pg_synapsedb' else definition ~ 'synapsedb' end
    loop
        -- A filtered view has its original definition as a subquery.
        query := coalesce(substring(listing.definition from 'FROM [(](.*)[)] listed[[:space:]]'), rtrim(listing.definition, ';'));
        if is_filtered then
            query := format($$select * from (%s) listed where %I not in ('synapsedb', 'pg_synapsedb')$$, query, listing.schema_column);
            if listing.name_and_type is not null then
                query := format('%s and (%I, %s) <> %s', query, listing.schema_column, listing.name_and_type, alias);
            end if;
        end if;
        execute format('create or replace view %s as %s', listing.name, query);
    end loop;
end
$filters$;
revoke all on function synapsedb.refuse_removal(), synapsedb.refuse_trigger_change(), synapsedb.refuse_internal_change(),
    synapsedb.set_listing_filters(boolean) from public;

do $protect$
declare
    before_truncate constant integer := 34;
    before_delete_or_truncate constant integer := 42;
    -- The rows of these tables, and of those without columns, do not outlive their transaction. No other transaction can delete
    -- them, and a DELETE trigger would slow down commits and apply workers.
    transient constant name[] := '{borrowed_row, ddl, lock_request, pending_vote, referenced_row, skipped_check, stream_control, told_value}';
begin
    -- The conflict log is only informational.
    perform synapsedb.put_internal_trigger(c.oid, 'synapsedb_internal', 'synapsedb.refuse_removal',
        case when relnatts = 0 or relname = any (transient) then before_truncate else before_delete_or_truncate end)
    from pg_catalog.pg_class c
    where relnamespace = 'synapsedb'::pg_catalog.regnamespace and relkind = 'r' and relname <> 'conflict'
        and not exists (select from pg_catalog.pg_trigger where (tgrelid, tgname) = (c.oid, 'synapsedb_internal'));
    perform synapsedb.update_trigger(oid, mode => 'A') from pg_catalog.pg_trigger
    where tgfoid = 'synapsedb.refuse_removal'::pg_catalog.regproc and tgenabled <> 'A';
    if not exists (select from pg_catalog.pg_event_trigger where evtname = 'synapsedb_protect_triggers') then
        create event trigger synapsedb_protect_triggers on ddl_command_end when tag in ('ALTER TABLE')
            execute function synapsedb.refuse_trigger_change();
        alter event trigger synapsedb_protect_triggers enable always;
    end if;
    if not exists (select from pg_catalog.pg_event_trigger where evtname = 'synapsedb_protect_changed') then
        create event trigger synapsedb_protect_changed on ddl_command_end when tag in ('ALTER SEQUENCE', 'REVOKE')
            execute function synapsedb.refuse_internal_change();
        alter event trigger synapsedb_protect_changed enable always;
    end if;
    if not exists (select from pg_catalog.pg_event_trigger where evtname = 'synapsedb_protect_dropped') then
        create event trigger synapsedb_protect_dropped on sql_drop when tag in ('ALTER TABLE', 'DROP INDEX', 'DROP TRIGGER')
            execute function synapsedb.refuse_internal_change();
        alter event trigger synapsedb_protect_dropped enable always;
    end if;
    perform synapsedb.set_listing_filters(true);
end
$protect$;
