-- The server's gates. Also stores the owners $1, the replicas $2, their shards $3 and whether all agents are updated ($4), if they have changed.
with stored as (
    insert into synapsedb.shard_map (owners, replicas, stored, are_agents_updated)
    select $1::integer[], $2::integer[], $3::bigint[], $4::boolean
    where not exists (select from synapsedb.shard_map where owners = $1 and replicas = $2 and stored = $3 and are_agents_updated = $4)
    on conflict (only_row) do update set owners = excluded.owners, replicas = excluded.replicas, stored = excluded.stored,
        are_agents_updated = excluded.are_agents_updated)
select coalesce(pg_sequence_last_value('synapsedb.shard_gate'), 0), coalesce(pg_sequence_last_value('synapsedb.primary_gate'), 0) = 1
