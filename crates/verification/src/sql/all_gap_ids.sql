-- The IDs of all quarantined changes and gaps, and the tables that a verification has found to differ.
select array(select id from synapsedb.quarantine union all select id from synapsedb.table_gap),
    array(select local_relation from synapsedb.table_gap where kind = 'different' and local_relation is not null)
