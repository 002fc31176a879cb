-- The origin of a quarantined change.
select origin from synapsedb.quarantine where id = $1 and message is not null
