-- Returns a row if this database already has the contents that its initial copy is about to deliver.
select id from synapsedb.additional_database where is_cloned and not has_contents
