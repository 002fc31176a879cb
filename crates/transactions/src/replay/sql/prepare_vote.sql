-- Prepares the vote. In a failed transaction and outside a transaction block, PREPARE TRANSACTION would report success
-- without preparing anything. SAVEPOINT fails in both cases, and needs no planning.
savepoint vote;
release vote;
prepare transaction {gid}
