-- Returns a row if verification has found this node's copy of table $1.$2 to be corrupt or in the minority.
select from synapsedb.differing_table where schema_name = $1::text and table_name = $2::text and kind <> 'different'
