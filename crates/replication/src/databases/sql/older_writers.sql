-- The transactions in this database that have written, and may have run DDL before the event triggers existed.
select array(select backend_xid::text from pg_catalog.pg_stat_activity
    where datname = pg_catalog.current_database() and backend_xid is not null and backend_type <> 'autovacuum worker'
    union select transaction::text from pg_catalog.pg_prepared_xacts where database = pg_catalog.current_database())
