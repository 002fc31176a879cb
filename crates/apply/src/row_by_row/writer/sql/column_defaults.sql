-- For each column of a table, SQL for its value in a row that omits it, and whether the column is generated.
select a.attname,
    pg_catalog.format('(%s)::%s', case when a.attgenerated <> '' then pg_catalog.pg_get_expr(d.adbin, d.adrelid)
        -- A domain may refuse a NULL that is cast to it.
        when not a.atthasmissing then pg_catalog.format('(null::%I.%I).%I', $1::text, $2::text, a.attname)
        else pg_catalog.quote_nullable((a.attmissingval::text::text[])[1]) end, pg_catalog.format_type(a.atttypid, a.atttypmod)),
    a.attgenerated <> ''
from pg_catalog.pg_attribute a left join pg_catalog.pg_attrdef d on (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
where a.attrelid = pg_catalog.to_regclass(pg_catalog.format('%I.%I', $1::text, $2::text)) and a.attnum > 0 and not a.attisdropped
