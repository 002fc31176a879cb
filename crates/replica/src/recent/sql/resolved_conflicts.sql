-- The writes that were resolved together on this node, as far back as the conflict log reaches.
select settled from synapsedb.conflict where settled is not null
