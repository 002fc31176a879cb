-- The tablespaces that this node has not, with the statements that make them.
select name, statement from synapsedb.settle_globals(false, true) where statement like 'create %'
