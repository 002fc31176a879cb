-- Inserts a row and returns it.
insert into {table} as t ({names}) overriding system value values ({values})
returning pg_catalog.to_jsonb(t.*)::text
