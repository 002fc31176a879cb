-- The quarantined changes of table $1.$2.
select id, relation, message from synapsedb.quarantine
where schema_name = $1 and table_name = $2 and relation is not null and message is not null
