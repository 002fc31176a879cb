-- When the replayed orphans of term $1 committed, in microseconds since 1970.
select (extract(epoch from pg_catalog.pg_xact_commit_timestamp(xmin)) * 1000000)::bigint
from synapsedb.orphan where term = $1 and outcome = 'replayed' and commit_lsn = any ($2::text[]::pg_lsn[])
