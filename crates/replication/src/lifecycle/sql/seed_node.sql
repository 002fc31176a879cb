-- Gives the copied server its new node identity.
update synapsedb.node set node = $1, incarnation = $2 returning cluster_id::text
