-- The columns of table $1 for which an insert has values.
select attname::text from pg_catalog.pg_attribute
where attrelid = $1::text::pg_catalog.regclass and attnum > 0 and not attisdropped and attgenerated = '' order by attnum
