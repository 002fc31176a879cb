-- Lets the plain server run the scripts that distribute tables.
create schema synapsedb;
grant usage on schema synapsedb to public;
create function synapsedb.distribute(relation regclass, key text, replicas int default null) returns void
language plpgsql as 'begin end';
create function synapsedb.set_shard_local(routine regprocedure) returns void language plpgsql as 'begin end'
