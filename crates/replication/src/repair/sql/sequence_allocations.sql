-- The numbers that the nodes have told to take.
select schema_name, sequence_name, node, upto, claimed from synapsedb.sequence_taken
