-- The table of the gap that the retried change $1 has left.
select schema_name, table_name from synapsedb.table_gap where id = $1
