-- Deletes a row if a certain transaction has written it; returns the row for the conflict log.
delete from only {table} as t where {found} and t.xmin::text = {writer} returning pg_catalog.to_jsonb(t), {kept_row}
