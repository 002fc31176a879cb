-- The reservations of all nodes.
select schema_name, sequence_name, node, upto, claimed from synapsedb.sequence_taken
