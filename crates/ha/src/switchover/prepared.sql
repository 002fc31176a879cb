-- The number of prepared transactions in the replicated database.
select pg_catalog.count(*) from pg_catalog.pg_prepared_xacts where database = pg_catalog.current_database()
