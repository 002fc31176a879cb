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
revoke all on function synapsedb.refuse_removal(), synapsedb.refuse_trigger_change() from public;

do $protect$
declare
    before_truncate constant integer := 34;
    before_delete_or_truncate constant integer := 42;
    -- The rows of these tables, and of those without columns, do not outlive their transaction. No other transaction can delete
    -- them, and a DELETE trigger would slow down commits and apply workers.
    transient constant name[] := '{borrowed_row, ddl, pending_vote, referenced_row, skipped_check, stream_control, told_value}';
    listing record;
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
    for listing in select *
        from (values ('information_schema.tables', 'table_schema'), ('pg_catalog.pg_tables', 'schemaname')) v (name, schema_column),
            pg_catalog.pg_get_viewdef(pg_catalog.to_regclass(name)) definition
        where definition !~ 'synapsedb'
    loop
        execute pg_catalog.format('create or replace view %s as select * from (%s) listed where %I <> %L',
            listing.name, pg_catalog.rtrim(listing.definition, ';'), listing.schema_column, 'synapsedb');
    end loop;
end
$protect$;
