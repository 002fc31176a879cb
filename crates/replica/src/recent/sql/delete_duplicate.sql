-- Deletes the record of a skipped copy.
delete from synapsedb.duplicate_commit where (skipped_node, skipped_lsn, applied_node, applied_lsn) = ({row})
