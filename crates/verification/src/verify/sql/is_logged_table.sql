-- Returns a row if $1 names a table whose rows are replicated.
select from pg_catalog.pg_class where oid = pg_catalog.to_regclass($1) and relkind = 'r' and relpersistence = 'p'
