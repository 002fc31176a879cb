-- The commit time of transaction $1, in microseconds since 1970.
select (extract(epoch from pg_catalog.pg_xact_commit_timestamp($1::bigint::text::xid)) * 1000000)::bigint
