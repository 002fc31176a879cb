-- The oldest quarantined changes that wait for a response from another node. Changes of internal tables get one more
-- attempt, because the tables may not have existed before an upgrade.
select id from synapsedb.quarantine where sqlstate = $1 or schema_name = 'synapsedb' and attempts = 1 order by id limit 100
