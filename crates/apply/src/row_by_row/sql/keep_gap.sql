-- Keeps the gap of the retried change $1 open, because later changes have overtaken it. The listed DDL changes no rows.
insert into synapsedb.table_gap (id, local_relation, schema_name, table_name, kind, may_repair, relation, message)
select id, synapsedb.relation_oid(g.schema_name, g.table_name), g.schema_name, g.table_name, 'retried', true, q.relation, q.message
from synapsedb.gap g join synapsedb.quarantine q using (id)
where id = $1::bigint and coalesce(q.statement, '') !~* '^\s*(create(?!\s+or\M)|comment|grant|revoke)\M'
