-- Deletes the record at $2 of node $1, because another session finished the prepared transaction first.
delete from synapsedb.orphan where node = $1 and commit_lsn = $2::text::pg_lsn
