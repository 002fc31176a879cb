-- The pseudo-extension has no files, so ALTER EXTENSION UPDATE cannot set its version.
update pg_catalog.pg_extension set extversion = $1 where oid = 16383
