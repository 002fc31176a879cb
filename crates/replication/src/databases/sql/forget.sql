-- Removes the record and the replication origins of the additional database $1.
with removed as (delete from synapsedb.database where id = $1)
select pg_catalog.pg_replication_origin_drop(roname) from pg_catalog.pg_replication_origin
where roname ~ ('^synapsedb_.*_d' || $1 || '(_w0)?$')
