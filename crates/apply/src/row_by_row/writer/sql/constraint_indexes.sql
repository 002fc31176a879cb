-- The indexes of a table that can reject a replicated row.
select i.relname from pg_catalog.pg_index x join pg_catalog.pg_class i on i.oid = x.indexrelid
where x.indrelid = pg_catalog.to_regclass(pg_catalog.format('%I.%I', $1::text, $2::text))
    and (x.indisunique or x.indisexclusion) and x.indimmediate and x.indisvalid
    and not exists (select from synapsedb.pending_ddl p where (p.schema_name, p.index_name) = ($1::text, i.relname))
