-- During an upgrade, the event triggers of shard_triggers.sql would call functions of two releases. resume_triggers.sql enables them
-- again in the same transaction.
do $suspend$
begin
    if exists (select from pg_catalog.pg_event_trigger where evtname = 'synapsedb_shards' and evtenabled = 'A') then
        alter event trigger synapsedb_shards disable;
        alter event trigger synapsedb_shards_drop disable;
    end if;
end
$suspend$;
