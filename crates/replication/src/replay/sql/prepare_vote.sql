-- Returns a row if the vote is prepared. After an error, PREPARE TRANSACTION rolls back and reports success.
prepare transaction {gid};
select 1 from pg_catalog.pg_prepared_xacts where gid = {gid} and transaction = {xid}::pg_catalog.xid8::pg_catalog.xid
