-- Fails while another session holds replication origin $1. A rollback does not release the origin.
select pg_catalog.pg_replication_origin_session_setup($1::text)
