-- The skipped copies of global transactions, each with the copy that was applied.
select skipped_node::text, skipped_lsn::text, applied_node::text, applied_lsn::text from synapsedb.duplicate_commit
