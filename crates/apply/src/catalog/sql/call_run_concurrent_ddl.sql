-- One CREATE INDEX CONCURRENTLY or DROP INDEX CONCURRENTLY of another node.
select synapsedb.run_concurrent_ddl($1, $2, $3, $4::json, $5::jsonb, $6::integer, $7::bigint, $8::pg_lsn, $9::timestamptz, $10::bytea)
