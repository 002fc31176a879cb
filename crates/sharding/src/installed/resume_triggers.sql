-- Reverts suspend_triggers.sql.
do $resume$
begin
    if exists (select from synapsedb.distribution) then
        alter event trigger synapsedb_shards enable always;
        alter event trigger synapsedb_shards_drop enable always;
    end if;
end
$resume$;
