-- Whether every node owns shards, and each partially stored table has exactly the requested replicas. A table has no rows in
-- shard_replicas until the primary has chosen its replicas.
select (select count(distinct owner) from synapsedb.shards) = :nodes and not exists (
    select from synapsedb.placement p left join synapsedb.shard_replicas r using (relation)
    group by relation, p.replicas
    having bool_or(r.state <> 'stored') or count(*) <> 64 * least(p.replicas, :nodes))
