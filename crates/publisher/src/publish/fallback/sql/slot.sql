-- The database of slot $1, the position before all its unconfirmed transactions, and whether the publication exists.
select datoid, restart_lsn::text, exists (select from pg_publication where pubname = 'synapsedb')
from pg_replication_slots where slot_name = $1
