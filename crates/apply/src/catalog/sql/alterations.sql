-- The recent changes of a local table that a peer may not have seen. The first column is `-` and the name of a dropped column,
-- `=` and the name of a column that was added or changed, or `*` for a rewrite or a new name of the table. The others describe
-- the transaction: its ID, the number of its origin, its commit time in microseconds since 1970 (null for an open one), and
-- its node if it has no origin.
select r.change, r.xmin::text, v.roident::text, (extract(epoch from v."timestamp") * 1000000)::bigint::text,
    ({without_origin})::text
from pg_catalog.pg_class c
join pg_catalog.pg_namespace n on n.oid = c.relnamespace
cross join lateral (
    select coalesce('-' || dropped_column, '*') as change, xmin from synapsedb.altered where relation = c.oid
    union all select '*', xmin from pg_catalog.pg_type where oid = c.reltype
    union all select '*', n.xmin
    union all select ('=' || attname) collate "default", xmin from pg_catalog.pg_attribute
        where attrelid = c.oid and attnum > 0 and not attisdropped) r
cross join lateral pg_catalog.pg_xact_commit_timestamp_origin(r.xmin) v
where n.nspname = $1 and c.relname = $2 and n.nspname <> 'synapsedb'
