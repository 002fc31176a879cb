-- Whether the replication of large objects is in the state $1.
select (synapsedb.replicates_large_objects() = $1::text::boolean)::text
