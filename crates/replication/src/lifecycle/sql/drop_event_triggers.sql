-- Stops the capture of DDL on a server that has left the cluster.
set session_replication_role = replica; set client_min_messages = warning;
-- No agent completes these any more, and a pending unique index refuses writes.
do $pending$
begin
    if pg_catalog.to_regclass('synapsedb.pending_ddl') is not null then
        perform pg_catalog.pg_terminate_backend(pid) from pg_catalog.pg_stat_activity
            where usename = current_user and application_name = 'synapsedb index build' and datname = pg_catalog.current_database();
        perform synapsedb.end_pending_ddl(id, 'the node was removed from the cluster', null) from synapsedb.pending_ddl;
    end if;
end
$pending$;
do $large_objects$
begin
    if pg_catalog.to_regproc('synapsedb.set_large_object_replication') is not null then
        perform synapsedb.set_large_object_replication(false);
    end if;
end
$large_objects$;
drop event trigger if exists synapsedb_large_objects;
drop event trigger if exists synapsedb_large_objects_start;
drop event trigger if exists synapsedb_shards;
drop event trigger if exists synapsedb_shards_drop;
drop event trigger if exists synapsedb_index_build;
drop function if exists synapsedb.note_undistributed_write(), synapsedb.note_distributed_truncate() cascade;
drop event trigger if exists synapsedb_writer_settings;
drop event trigger if exists synapsedb_writer_settings_start;
drop event trigger if exists synapsedb_check_virtual_columns;
drop function if exists synapsedb.capture_writer_settings(), synapsedb.note_writer_setting(),
    synapsedb.fill_generated_columns() cascade;
drop event trigger if exists synapsedb_watch_start;
drop event trigger if exists synapsedb_watch_end;
drop event trigger if exists synapsedb_note_captured;
drop event trigger if exists synapsedb_upkeep;
drop event trigger if exists synapsedb_upkeep_publications;
drop event trigger if exists synapsedb_upkeep_schedulers;
drop event trigger if exists synapsedb_capture;
drop event trigger if exists "!synapsedb_capture";
drop event trigger if exists "!synapsedb_end_script";
drop event trigger if exists synapsedb_note_path;
drop event trigger if exists synapsedb_note_start;
drop event trigger if exists synapsedb_before_extension;
drop event trigger if exists synapsedb_note_drop;
drop event trigger if exists synapsedb_note_rewrite;
drop event trigger if exists synapsedb_note_dropped_columns;
drop event trigger if exists synapsedb_lock_definitions;
drop event trigger if exists synapsedb_lock_type_definitions;
drop event trigger if exists synapsedb_refresh_schema_tables;
drop event trigger if exists synapsedb_note_rename;
drop event trigger if exists synapsedb_acquire_ddl_lock;
drop event trigger if exists synapsedb_drain_changed;
drop event trigger if exists synapsedb_drain_dropped;
drop event trigger if exists synapsedb_protect_triggers;
drop event trigger if exists synapsedb_protect_changed;
drop event trigger if exists synapsedb_protect_dropped;
do $listings$
begin
    if pg_catalog.to_regproc('synapsedb.set_listing_filters') is not null then
        perform synapsedb.set_listing_filters(false);
    end if;
end
$listings$;
drop publication if exists synapsedb;
drop schema if exists pg_synapsedb cascade
