-- Stores $2 as chunk number $1 until the end of the transaction.
select pg_catalog.set_config('synapsedb.chunk_' || $1::integer, $2, true) is null
