-- The original messages of a table's quarantined changes.
select origin::text, commit_lsn::text, relation, message
from synapsedb.quarantine
where schema_name = $1 and table_name = $2 and relation is not null and message is not null
