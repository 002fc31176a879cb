-- The kept rows after conflict $1, or only that of conflict $2, as INSERT statements. A page ends after about a megabyte.
select id, (
    select pg_catalog.format('insert into %I.%I (%s) overriding system value values (%s);', schema_name, table_name,
        pg_catalog.string_agg(pg_catalog.quote_ident(name), ', ' order by n),
        pg_catalog.string_agg(pg_catalog.quote_nullable(value), ', ' order by n))
    from (select n, element as name, pg_catalog.lead(element) over (order by n) as value
        from pg_catalog.unnest(kept_row) with ordinality e (element, n)) pairs
    where n % 2 = 1)
from (
    select id, schema_name, table_name, kept_row,
        pg_catalog.sum(pg_catalog.pg_column_size(kept_row)) over (order by id) - pg_catalog.pg_column_size(kept_row) as bytes_before
    from synapsedb.conflict where kept_row is not null and id > $1 and ($2::bigint is null or id = $2) order by id limit 1000) page
where bytes_before < 1048576 order by id
