-- The statements that are still to be run in the background, in their order.
select id, origin, pg_catalog.format('%s INDEX CONCURRENTLY %I.%I', pg_catalog.upper(action), schema_name, index_name)
from synapsedb.committed_pending_ddl()
order by id
