-- The transaction ID before which all transactions have ended.
select pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot())::text
