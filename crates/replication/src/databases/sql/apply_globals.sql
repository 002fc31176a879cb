-- Applies the database's replicated settings, privileges and event triggers to the catalogs.
set local lock_timeout = '1s';
set local synchronous_commit = local;
select from synapsedb.settle_globals(false, true)
