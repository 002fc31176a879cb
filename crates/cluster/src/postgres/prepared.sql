-- The prepared transactions of all databases, oldest first.
select gid, database::text from pg_catalog.pg_prepared_xacts order by prepared
