-- One row if this node has committed the global transaction $1.
select from synapsedb.global_commit where gid = $1
