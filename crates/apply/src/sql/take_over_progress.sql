-- This session's replication origin has been applied through $1: committed as a transaction of it, behind those of which it tells.
select pg_catalog.pg_replication_origin_xact_setup($1::text::pg_lsn, pg_catalog.now())
where pg_catalog.pg_current_xact_id() is not null
