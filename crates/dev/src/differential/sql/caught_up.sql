-- Whether the node has applied a write of the barrier, and therefore all earlier commits, and has no index to build.
select turn >= :turn and not exists (select from synapsedb.pending_index) from differential_support.barrier
