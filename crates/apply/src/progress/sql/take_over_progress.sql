-- Advances this session's replication origin to $1, with a commit that follows the transactions that it covers.
select pg_catalog.pg_replication_origin_xact_setup($1::text::pg_lsn, pg_catalog.now())
where pg_catalog.pg_current_xact_id() is not null
