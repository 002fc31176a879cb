-- Removes the records of conflicts with reverted orphans, whose resolutions no longer have an effect. Parameters: node, LSNs.
delete from synapsedb.conflict
where local_node = $1 and local_lsn = any ($2::text[]::pg_lsn[]) or remote_node = $1 and remote_lsn = any ($2::text[]::pg_lsn[])
