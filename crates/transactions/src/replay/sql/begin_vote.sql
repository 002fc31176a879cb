-- Begins a vote, and returns the rows of synapsedb.begin_vote().
-- As one query, it cannot record the GID outside a transaction. A lock session has begun its transaction already.
{begin};
set constraints all deferred;
select * from synapsedb.begin_vote({gid})
