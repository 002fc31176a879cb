-- The sequences that might return duplicate values.
select sequence::pg_catalog.regclass::text from pg_temp.seed_short order by 1
