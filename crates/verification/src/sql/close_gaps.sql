-- Removes the gaps $1 that have no quarantined change.
delete from synapsedb.table_gap where id = any ($1)
