-- The messages of the quarantined and retried changes of table $1.$2, with the commit time of those still quarantined.
select relation, message, commit_time::text, kind = 'undecodable'
from (
    select local_relation, schema_name, table_name, relation, message, commit_time, kind from synapsedb.quarantine
    union all
    select local_relation, schema_name, table_name, relation, message, null, kind from synapsedb.table_gap) change
where case when exists (select from pg_catalog.pg_class where oid = local_relation)
    then local_relation = (select synapsedb.relation_oid($1, $2)) else (schema_name, table_name) = ($1, $2) end
