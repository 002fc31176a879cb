-- The transactions that wrote the rows of a table, in the first columns of statement::read.
select t.xmin::text, w.roident::text, (extract(epoch from w."timestamp") * 1000000)::bigint::text,
    null::text, ({node})::text, 'false'::text, {has_wrapped}
from (select distinct t.xmin from only {table} as t where true{guard}) t,
    pg_catalog.pg_xact_commit_timestamp_origin(t.xmin) w
