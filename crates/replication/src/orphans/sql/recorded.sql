-- The recorded orphans of term $1 of node $2.
select commit_lsn::text, outcome = 'replayed' from synapsedb.orphan where term = $1 and node = $2
