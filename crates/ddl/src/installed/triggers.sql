-- The event triggers. They also fire with session_replication_role = replica: upkeep and the notes of alterations are needed for DDL
-- that is applied, and replica_role.sql decides what is captured.

-- The capture of statements.
do $capture$
begin
    if not exists (select from pg_event_trigger where evtname = 'synapsedb_capture') then
        create event trigger synapsedb_capture on ddl_command_end execute function synapsedb.client_capture_ddl();
    end if;
    -- This name sorts first, so that a statement is captured before the DDL and rows of users' event triggers. The disabled
    -- trigger keeps an agent of an earlier release from creating a second one.
    if not exists (select from pg_event_trigger where evtname = '!synapsedb_capture') then
        create event trigger "!synapsedb_capture" on ddl_command_end execute function synapsedb.client_capture_ddl();
        alter event trigger synapsedb_capture disable;
    end if;
    drop event trigger if exists synapsedb_note_path;
    drop function if exists synapsedb.note_path();
    if not exists (select from pg_event_trigger where evtname = 'synapsedb_note_start') then
        create event trigger synapsedb_note_start on ddl_command_start
            when tag in ('CREATE EXTENSION', 'ALTER EXTENSION', 'CREATE TABLE AS', 'SELECT INTO', 'DROP OWNED')
            execute function synapsedb.client_note_start();
    end if;
    if not exists (select from pg_event_trigger where evtname = 'synapsedb_before_extension') then
        create event trigger synapsedb_before_extension on ddl_command_start when tag in ('CREATE EXTENSION')
            execute function synapsedb.client_before_extension();
    end if;
    if not exists (select from pg_event_trigger where evtname = 'synapsedb_note_drop') then
        create event trigger synapsedb_note_drop on sql_drop execute function synapsedb.client_note_drop();
    end if;
end
$capture$;

-- The maintenance of tables, definitions and large objects.
do $upkeep$
begin
    if exists (select from pg_event_trigger where evtname = 'synapsedb_upkeep' and ('DROP INDEX' = any (evttags)) is not true) then
        drop event trigger synapsedb_upkeep;
    end if;
    if not exists (select from pg_event_trigger where evtname = 'synapsedb_upkeep') then
        create event trigger synapsedb_upkeep on ddl_command_end
            when tag in ('CREATE TABLE', 'CREATE TABLE AS', 'SELECT INTO', 'ALTER TABLE', 'CREATE SEQUENCE', 'ALTER SEQUENCE',
                'CREATE SCHEMA', 'IMPORT FOREIGN SCHEMA', 'CREATE EXTENSION', 'ALTER EXTENSION', 'DROP INDEX')
            execute function synapsedb.upkeep_ddl();
        alter event trigger synapsedb_upkeep enable always;
    end if;
    if not exists (select from pg_event_trigger where evtname = 'synapsedb_note_rewrite') then
        create event trigger synapsedb_note_rewrite on table_rewrite execute function synapsedb.note_rewrite();
        alter event trigger synapsedb_note_rewrite enable always;
    end if;
    if not exists (select from pg_event_trigger where evtname = 'synapsedb_note_dropped_columns') then
        create event trigger synapsedb_note_dropped_columns on sql_drop
            execute function synapsedb.note_dropped_columns();
        alter event trigger synapsedb_note_dropped_columns enable always;
    end if;
    if not exists (select from pg_event_trigger where evtname = 'synapsedb_lock_definitions') then
        create event trigger synapsedb_lock_definitions on ddl_command_start
            when tag in ('CREATE STATISTICS', 'CREATE INDEX', 'ALTER SCHEMA') execute function synapsedb.lock_definitions();
        alter event trigger synapsedb_lock_definitions enable always;
    end if;
    if not exists (select from pg_event_trigger where evtname = 'synapsedb_lock_type_definitions') then
        create event trigger synapsedb_lock_type_definitions on ddl_command_end
            when tag in ('CREATE CAST', 'ALTER DOMAIN', 'ALTER TYPE', 'ALTER EXTENSION')
            execute function synapsedb.lock_type_definitions();
        alter event trigger synapsedb_lock_type_definitions enable always;
    end if;
    if not exists (select from pg_event_trigger where evtname = 'synapsedb_refresh_schema_tables') then
        create event trigger synapsedb_refresh_schema_tables on ddl_command_end when tag in ('ALTER SCHEMA')
            execute function synapsedb.refresh_schema_tables();
        alter event trigger synapsedb_refresh_schema_tables enable always;
    end if;
    if not exists (select from pg_event_trigger where evtname = 'synapsedb_note_rename') then
        create event trigger synapsedb_note_rename on ddl_command_end
            when tag in ('ALTER TYPE', 'ALTER DOMAIN', 'ALTER SCHEMA', 'ALTER FUNCTION', 'ALTER ROUTINE', 'ALTER AGGREGATE',
                'ALTER SEQUENCE', 'ALTER COLLATION', 'ALTER DEFAULT PRIVILEGES')
            execute function synapsedb.note_rename();
        alter event trigger synapsedb_note_rename enable always;
    end if;
    if not exists (select from pg_event_trigger where evtname = 'synapsedb_large_objects') then
        create event trigger synapsedb_large_objects on ddl_command_end
            when tag in ('ALTER LARGE OBJECT', 'COMMENT', 'GRANT', 'REVOKE', 'DROP OWNED', 'CREATE EXTENSION')
            execute function synapsedb.capture_large_object_ddl();
        alter event trigger synapsedb_large_objects enable always;
        create event trigger synapsedb_large_objects_start on ddl_command_start when tag in ('DROP OWNED')
            execute function synapsedb.capture_large_object_ddl();
    end if;
end
$upkeep$;

-- The triggers that must fire before or after the capture.
do $ordered$
begin
    -- Triggers fire in the order of their names: the DDL lock comes before any other lock, and draining after the capture.
    if not exists (select from pg_event_trigger where evtname = 'synapsedb_acquire_ddl_lock') then
        create event trigger synapsedb_acquire_ddl_lock on ddl_command_start execute function synapsedb.client_start_ddl();
        create event trigger synapsedb_drain_changed on ddl_command_end
            when tag in ('ALTER TABLE', 'CREATE TABLE', 'CREATE INDEX', 'ALTER SCHEMA', 'ALTER TYPE', 'ALTER DOMAIN')
            execute function synapsedb.client_drain_changed();
        create event trigger synapsedb_drain_dropped on sql_drop execute function synapsedb.client_drain_changed();
    end if;
    -- It directly follows the capture.
    if not exists (select from pg_event_trigger where evtname = '!synapsedb_end_script') then
        create event trigger "!synapsedb_end_script" on ddl_command_end when tag in ('CREATE EXTENSION', 'ALTER EXTENSION')
            execute function synapsedb.client_end_script();
    end if;
end
$ordered$;

-- The triggers of clients' statements fire in every replication role.
do $enable$
declare
    name name;
begin
    for name in select evtname from pg_event_trigger
        where evtenabled = 'O' and (starts_with(evtfoid::regproc::text, 'synapsedb.client_') or evtname = 'synapsedb_large_objects_start')
    loop
        execute format('alter event trigger %I enable always', name);
    end loop;
end
$enable$;

-- The publication of all tables.
do $publication$
begin
    if not exists (select from pg_publication where pubname = 'synapsedb') then
        create publication synapsedb for all tables;
    end if;
    -- PostgreSQL 18 refuses to update whole rows with a generated column that is not in the stream.
    if pg_catalog.current_setting('server_version_num')::integer >= 180000
        and (select pg_catalog.to_jsonb(p) ->> 'pubgencols' from pg_publication p where pubname = 'synapsedb') <> 's' then
        alter publication synapsedb set (publish_generated_columns = stored);
    end if;
end
$publication$;
