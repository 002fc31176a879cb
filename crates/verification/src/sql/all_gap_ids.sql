-- The IDs of all quarantined changes and gaps.
select array(select id from synapsedb.quarantine union all select id from synapsedb.table_gap)
