-- What was settled together on this node, as far as the log of conflicts reaches.
select settled from synapsedb.conflict where settled is not null
