-- Whether every node owns shards, and each partially stored table has exactly the requested replicas.
select (select count(distinct owner) from synapsedb.shards) = :nodes and not exists (
    select from synapsedb.placement p join synapsedb.shard_replicas r using (relation)
    group by relation, p.replicas
    having bool_or(r.state <> 'stored') or count(*) <> 64 * least(p.replicas, :nodes))
