-- Attributes the existing rows without a replication origin to the copied node ($1). Returns the boundary.
insert into synapsedb.inherited (before_xid, node) values (pg_catalog.pg_current_xact_id(), $1)
returning before_xid::text
