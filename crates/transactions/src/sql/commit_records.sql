-- The next $2 GIDs after $1 that this node has committed.
select gid from synapsedb.global_commit where gid > $1 order by gid limit $2
