-- The tables that differ or are corrupt.
select schema_name, table_name, kind from synapsedb.differing_table
