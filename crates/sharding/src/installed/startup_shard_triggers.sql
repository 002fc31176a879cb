-- pg_upgrade keeps neither internal triggers nor guards, and earlier releases have no guards.
select synapsedb.refresh_shard_triggers(null), synapsedb.refresh_guards(), synapsedb.test_guard()
where exists (select from synapsedb.distribution)
