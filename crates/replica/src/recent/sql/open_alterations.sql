-- The ALTER TABLE operations that may still conflict with a write that had not seen them or the writes that they hide.
select id, xmin::text from synapsedb.altered order by id
