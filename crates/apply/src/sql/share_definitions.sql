-- Precedes the statements of a transaction on users' tables; see definition_lock.sql.
select from synapsedb.definition_lock for key share
