-- Cleans up after pg_upgrade: a migrated slot refers to removed WAL, most OIDs have changed, and statistics are
-- missing.
select pg_catalog.pg_drop_replication_slot(slot_name) from pg_catalog.pg_replication_slots where slot_name like 'synapsedb\_%'
    and coalesce(database = pg_catalog.current_database(), true);
delete from synapsedb.owned;
do $wrappers$
begin
    -- Clients can connect before the agent has installed its schema.
    if pg_catalog.to_regproc('synapsedb.update_large_object_wrappers') is not null then
        perform synapsedb.update_large_object_wrappers();
    end if;
end
$wrappers$;
do $publications$
begin
    -- The next DDL would remove the entries whose OIDs no longer exist.
    if pg_catalog.to_regclass('synapsedb.all_tables_publication') is not null then
        update synapsedb.all_tables_publication set publication = p.oid from pg_catalog.pg_publication p where pubname = name;
    end if;
end
$publications$;
analyze
