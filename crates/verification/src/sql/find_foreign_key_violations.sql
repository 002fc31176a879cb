-- The children that have no parent, each with its writer and the deleter of the parent.
select pg_catalog.to_jsonb(c), w.at, w.roident, k.node, k.lsn, k.at, pg_catalog.jsonb_build_object({parent_values})
from {children}
cross join lateral pg_catalog.pg_xact_commit_timestamp_origin(c.xmin) as w (at, roident)
where pg_catalog.num_nulls({referring}) = 0 and not exists (select from {parent} as p where {matches})
limit {limit}
