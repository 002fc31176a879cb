-- Deletes the rows $1 that stale_archive.sql has returned. No rows.
delete from synapsedb.stale_archive where concat_ws(' ', relation::oid, format) = any ($1::text[])
