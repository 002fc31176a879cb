-- Drops the replication origins of a server that has left the cluster.
select pg_catalog.pg_replication_origin_drop(roname) from pg_catalog.pg_replication_origin
where roname like 'synapsedb\_%'
