-- The condition that the row `t` of table $1.$2 has given values in the columns $4 of index $3. The values are the parameters after
-- number $5. Null if a column is missing. While the index is still to be built, the comparison of arrays finds the type's operator.
select case pg_catalog.count(*) when pg_catalog.cardinality($4::text[]) then pg_catalog.string_agg(coalesce(
    synapsedb.index_equality(x.indexrelid, k.place::integer, stored, given),
    pg_catalog.format(case when a.atttypid < 16384 then '%s = %s' else 'array[%s] = array[%s]' end, stored, given)), ' and ') end
from pg_catalog.unnest($4::text[]) with ordinality k (name, place)
join pg_catalog.pg_attribute a
    on a.attrelid = pg_catalog.to_regclass(pg_catalog.format('%I.%I', $1::text, $2::text)) and a.attname = k.name
left join pg_catalog.pg_index x on x.indexrelid = pg_catalog.to_regclass(pg_catalog.format('%I.%I', $1::text, $3::text))
    and (x.indrelid, x.indkey[k.place - 1]) = (a.attrelid, a.attnum),
    pg_catalog.format('t.%I', a.attname) stored,
    pg_catalog.format('$%s::%s', $5::bigint + k.place, pg_catalog.format_type(a.atttypid, -1)) given
