-- Assigns the gaps of a table that was missing, or has been dropped, to the table that now has its name $1.$2. They then follow
-- that table through a rename.
with target as (
    select relation from synapsedb.relation_oid($1, $2) relation where relation is not null
), quarantined as (
    update synapsedb.quarantine set local_relation = target.relation from target
    where is_gap and (schema_name, table_name) = ($1, $2) and not exists (select from pg_catalog.pg_class where oid = local_relation))
update synapsedb.table_gap set local_relation = target.relation from target
where (schema_name, table_name) = ($1, $2) and not exists (select from pg_catalog.pg_class where oid = local_relation)
