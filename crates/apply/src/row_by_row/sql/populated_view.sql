-- A row if the materialized view that the setting $1 names can be read.
select oid::text from pg_catalog.pg_class where oid = pg_catalog.to_regclass($1::text::json ->> 'view') and relispopulated
