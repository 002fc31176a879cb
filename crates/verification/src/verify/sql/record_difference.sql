-- Records that table $1.$2 differs from the primary's, and whether it may be repaired automatically.
insert into synapsedb.table_gap (id, local_relation, schema_name, table_name, kind, may_repair)
values (pg_catalog.nextval('synapsedb.quarantine_id_seq'), synapsedb.relation_oid($1, $2), $1, $2, 'different', $3)
