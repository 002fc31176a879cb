-- The oldest changes in quarantine that wait for the answer of another node; and, for one more attempt, those of our own tables,
-- which the agent before an update did not have.
select id from synapsedb.quarantine where sqlstate = $1 or schema_name = 'synapsedb' and attempts = 1 order by id limit 100
