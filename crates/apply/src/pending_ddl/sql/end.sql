-- Removes a pending statement; with a reason and an SQLSTATE, it moves to the quarantine.
select synapsedb.end_pending_ddl($1, $2, $3)
