-- Records that the primary of epoch $1 has checked all sequences after WAL position $2, and deletes the records of earlier primaries.
with earlier as (
    delete from synapsedb.sequence_taken
    where schema_name = 'synapsedb' and case when sequence_name ~ '^[0-9]+$' then sequence_name::bigint < $1::bigint end)
insert into synapsedb.sequence_taken select 'synapsedb', $1::bigint::text, node + 100000, $2::bigint, false from synapsedb.node
on conflict on constraint sequence_taken_pkey do update set upto = excluded.upto
