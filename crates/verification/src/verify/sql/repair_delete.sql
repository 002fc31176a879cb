-- Deletes a row unless it has changed since it was compared, and returns it.
delete from only {table} t
where {key_given} and {hash}::text = $2 and t.xmin::text = $3
returning pg_catalog.to_jsonb(t.*)::text, pg_catalog.pg_xact_commit_timestamp(t.xmin)::text
