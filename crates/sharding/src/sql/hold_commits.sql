-- Holds the commits on partially stored tables until the savepoint is rolled back. It takes no snapshot.
begin isolation level repeatable read;
savepoint gate;
set local lock_timeout = '500ms';
lock table synapsedb.commit_gate in share mode
