-- The server's gates. Also stores the owners $1 and the replicas $2 if they have changed.
with stored as (
    insert into synapsedb.shard_map (owners, replicas) select $1::integer[], $2::integer[]
    where not exists (select from synapsedb.shard_map where owners = $1 and replicas = $2)
    on conflict (only_row) do update set owners = excluded.owners, replicas = excluded.replicas)
select coalesce(pg_sequence_last_value('synapsedb.shard_gate'), 0), coalesce(pg_sequence_last_value('synapsedb.primary_gate'), 0) = 1
