-- Gives the session the role and settings of a pending statement: the cleanup to run first, and the statement.
select cleanup, command from synapsedb.begin_pending_ddl($1)
