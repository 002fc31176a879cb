-- The writer of a row: its transaction, replication origin and commit time in microseconds, and whether it only rewrote the table.
{xmin}::text,
(pg_catalog.pg_xact_commit_timestamp_origin({xmin})).roident::text,
(extract(epoch from pg_catalog.pg_xact_commit_timestamp({xmin})) * 1000000)::bigint::text,
({xmin} = any (synapsedb.rewriters({table}::pg_catalog.regclass)))::text
