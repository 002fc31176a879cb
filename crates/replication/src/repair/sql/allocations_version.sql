-- Changes whenever a node has told of numbers that it takes.
select concat(count(*), ':', sum(xmin::text::bigint)) from synapsedb.sequence_taken
