-- Every member has seen these alterations and the writes that they hide.
delete from synapsedb.altered where id = any ($1)
