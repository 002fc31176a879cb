-- Sets the shards that this node owns, and whether it is the primary.
select setval('synapsedb.shard_gate', $1), setval('synapsedb.primary_gate', $2::boolean::integer)
