-- pg_upgrade does not keep internal triggers.
select synapsedb.refresh_shard_triggers(null) where exists (select from synapsedb.distribution)
