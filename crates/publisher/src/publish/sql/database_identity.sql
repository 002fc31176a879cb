-- The OID of this database, and the server's data directory.
select oid, pg_catalog.current_setting('data_directory') from pg_catalog.pg_database where datname = pg_catalog.current_database()
