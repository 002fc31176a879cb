-- Returns a row if database $1 is a template, which cannot be dropped.
select from pg_catalog.pg_database where datname = $1::text and datistemplate
