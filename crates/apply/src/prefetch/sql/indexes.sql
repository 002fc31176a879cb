-- The usable indexes of the table with the quoted name $1, and the literal that guards their lookups. Locks no user's table.
select indexes, array[pg_catalog.md5(indexes) || $1::text]::text
from synapsedb.prefetch_indexes(pg_catalog.to_regclass($1::text)) indexes
where indexes is not null
