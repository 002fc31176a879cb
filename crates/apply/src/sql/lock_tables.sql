-- Locks a list of tables for a TRUNCATE.
select synapsedb.run_with_lock_retries(null, null, 'lock table ' || $1::text || ' in access exclusive mode')
