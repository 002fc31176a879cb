-- Removes the records of conflicts with reverted orphans, whose resolutions no longer have an effect. Parameters: node, LSNs.
delete from synapsedb.conflict
where local_node = $1 and local_lsn = any ($2::text[]::pg_lsn[]) or remote_node = $1 and remote_lsn = any ($2::text[]::pg_lsn[])
    -- The LSN is unknown if the local transaction had not been decoded at the time of the conflict.
    or local_node = $1 and local_lsn is null and local_time in (
        select o.commit_time from synapsedb.orphan o where o.node = $1 and o.commit_lsn = any ($2::text[]::pg_lsn[]))
