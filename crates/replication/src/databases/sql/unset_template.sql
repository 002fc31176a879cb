-- Allows database $1 to be dropped, if it exists and is a template.
update pg_database set datistemplate = false where datname = $1::text and datistemplate
