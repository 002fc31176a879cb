-- The users' tables that logical replication can carry, largest first.
select c.oid::regclass::text,
    coalesce((select string_agg(quote_ident(attname), ', ' order by attname) from pg_attribute
        where attrelid = c.oid and attnum > 0 and not attisdropped and attgenerated = ''), ''),
    pg_relation_size(c.oid) / current_setting('block_size')::bigint, pg_table_size(c.oid) as bytes,
    (select string_agg(quote_ident(attname), ', ' order by attname) from pg_index
        join pg_attribute on attrelid = indrelid and attnum = any (indkey)
        where indexrelid = pg_get_replica_identity_index(c.oid) and indisprimary)
from pg_class c join pg_namespace n on n.oid = c.relnamespace
where c.relkind = 'r' and c.relpersistence = 'p' and n.nspname !~ '^(pg_.*|information_schema|pglogical|synapsedb)$'
    and not exists (select from pg_depend where (classid, objid, deptype) = (c.tableoid, c.oid, 'e'))
order by bytes desc nulls last, 1
