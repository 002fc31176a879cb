-- The databases of initdb that clients can write to.
select datname::text from pg_catalog.pg_database
where datname in ('postgres', 'template1') and datname <> pg_catalog.current_database()
