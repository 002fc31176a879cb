-- The number of kept rows, up to $1.
select pg_catalog.count(*) from (select from synapsedb.conflict where kept_row is not null limit $1) kept
