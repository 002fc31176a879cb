-- Whether the transaction has neither written nor opened a cursor, and whether each statement takes a new snapshot.
select pg_catalog.pg_current_xact_id_if_assigned() is null
        and not exists (select from pg_catalog.pg_cursors where name operator(pg_catalog.<>) ''),
    pg_catalog.starts_with(pg_catalog.current_setting('transaction_isolation'), 'read ')
