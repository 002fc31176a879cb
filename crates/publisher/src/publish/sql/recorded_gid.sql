-- The GID of the global transaction with the 32-bit transaction ID $1.
select gid from synapsedb.global_commit where xid::xid = $1::text::xid order by xid desc limit 1
