-- The OID of a table, the OIDs of its indexes, and whether the index with a given name is invalid.
select t.oid, pg_catalog.string_agg(i.indexrelid::text, ' '), pg_catalog.bool_or(c.relname = {name} and not i.indisvalid)
from pg_catalog.pg_class t
left join (pg_catalog.pg_index i join pg_catalog.pg_class c on c.oid = i.indexrelid) on i.indrelid = t.oid
where t.oid = pg_catalog.to_regclass({table})
group by t.oid
