-- Makes the apply worker wait if index $3 of a table, or any of its indexes if $3 is null, is still to be dropped.
select synapsedb.wait_for_pending(pg_catalog.format('DROP INDEX CONCURRENTLY %I.%I', schema_name, index_name))
from synapsedb.pending_ddl
where action = 'drop' and schema_name = $1::text and table_name = $2::text and index_name = coalesce($3::text, index_name)
