-- The tablespaces that this node lacks, with the statements that create them.
select name, statement from synapsedb.settle_globals(false, true) where statement like 'create %'
