-- The commit time of transaction $1 in microseconds since 1970, if it committed on this server.
select (extract(epoch from pg_catalog.pg_xact_commit_timestamp($1::text::xid)) * 1000000)::bigint
