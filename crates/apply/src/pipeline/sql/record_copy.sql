-- Records that the global transaction $1 commits here.
insert into synapsedb.global_commit (gid) values ($1)
