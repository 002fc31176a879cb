-- The xid and the GID of each prepared transaction in the replicated database.
select transaction::text, gid from pg_catalog.pg_prepared_xacts where database = pg_catalog.current_database()
