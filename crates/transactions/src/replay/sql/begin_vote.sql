-- Begins a vote, and returns the rows of synapsedb.begin_vote().
-- As one query, it cannot record the GID outside a transaction.
begin;
set constraints all deferred;
select * from synapsedb.begin_vote({gid})
