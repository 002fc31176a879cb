-- Whether table $1.$2 may have rows that this node could not publish.
select exists (select from synapsedb.quarantine where kind = 'undecodable' and local_relation = synapsedb.relation_oid($1, $2))
