-- Whether replicated DDL is waiting to run in the background on this node.
select exists (select from synapsedb.pending_ddl)
