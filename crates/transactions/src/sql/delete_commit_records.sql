-- Deletes the records of the commits $1. Returns no rows.
delete from synapsedb.global_commit where gid = any ($1::text[])
