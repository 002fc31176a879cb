-- The messages of the quarantined and retried changes of table $1.$2, and whether each is still quarantined.
select relation, message, is_quarantined
from (
    select local_relation, schema_name, table_name, relation, message, true as is_quarantined from synapsedb.quarantine
    union all
    select local_relation, schema_name, table_name, relation, message, false from synapsedb.table_gap) change
where case when exists (select from pg_catalog.pg_class where oid = local_relation)
    then local_relation = (select synapsedb.relation_oid($1, $2)) else (schema_name, table_name) = ($1, $2) end
