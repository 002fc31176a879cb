select pg_catalog.json_build_object(
    'ctid', pg_catalog.format('%L', t.ctid),
    'origin', (pg_catalog.pg_xact_commit_timestamp_origin(t.xmin)).roident::bigint,
    'commit_us', (extract(epoch from pg_catalog.pg_xact_commit_timestamp(t.xmin)) * 1000000)::bigint,
    'references', {references})::text
from only {table} t where {filter} limit 1 for update
