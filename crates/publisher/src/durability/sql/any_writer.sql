-- Returns a row if a transaction that has an ID is in progress, as every commit is while it waits for other nodes.
select where age(pg_snapshot_xmin(pg_current_snapshot())::xid) > 0
