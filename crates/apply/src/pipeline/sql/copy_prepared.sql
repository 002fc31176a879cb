-- One row if any transaction is prepared under the GID $1.
select from pg_catalog.pg_prepared_xact() where gid = $1
