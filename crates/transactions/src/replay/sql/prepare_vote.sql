-- Returns a row if the vote is prepared. After an error, PREPARE TRANSACTION rolls back and reports success.
-- The view pg_prepared_xacts would take longer to plan.
prepare transaction {gid};
select 1 from pg_catalog.pg_prepared_xact() p
where p.gid = {gid} and p.transaction = {xid}::pg_catalog.xid8::pg_catalog.xid
