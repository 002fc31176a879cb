-- The current name of the table of quarantined change $1, if it has been renamed.
select local_relation::pg_catalog.regclass::pg_catalog.text from synapsedb.quarantine
where id = $1::bigint and kind <> 'ddl' and local_relation is distinct from synapsedb.relation_oid(schema_name, table_name)
    and exists (select from pg_catalog.pg_class where oid = local_relation)
