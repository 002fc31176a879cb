-- Keeps other apply workers from resolving conflicts on the same row until this transaction ends.
select pg_catalog.pg_advisory_xact_lock($1::bigint)
