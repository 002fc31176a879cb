-- Pairs of OID and equality, for those of the objects in $1 (pairs of OID and digest) that exist here.
select coalesce(pg_catalog.json_agg(pg_catalog.json_build_array(m.oid::bigint, synapsedb.large_object_digest(m.oid) = pair ->> 1)),
    '[]')::text
from pg_catalog.json_array_elements($1::text::json) pair join pg_catalog.pg_largeobject_metadata m on m.oid = (pair ->> 0)::oid
