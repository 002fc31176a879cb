-- Drops the triggers $2 of table $1. One empty row.
select synapsedb.drop_barrier_triggers($1::oid, $2::text[]::name[])
