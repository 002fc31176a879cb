-- Whether this node commits no DDL for $1 milliseconds.
select synapsedb.promise_read_lease($1)
