-- Gives a transaction whose rows this node does not store a commit record, from which the publisher learns its position.
select pg_catalog.pg_logical_emit_message(true, 'synapsedb.skipped', '')
