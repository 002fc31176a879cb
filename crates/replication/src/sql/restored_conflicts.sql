-- The conflicts after the one with ID $1, by table.
select format('%s.%s: %s', schema_name, table_name, count(*))
from synapsedb.conflict where id > $1 group by schema_name, table_name order by 1
