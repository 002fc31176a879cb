-- Raises barrier $1 on table $2.$3, waiting up to $4 ms for its writers. One empty row.
select synapsedb.raise_barrier($1, $2, $3, $4)
