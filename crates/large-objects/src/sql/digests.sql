-- Pairs of OID and digest, for a batch of the unreplicated objects after OID $1.
select coalesce(pg_catalog.json_agg(pg_catalog.json_build_array(loid::bigint, synapsedb.large_object_digest(loid)) order by loid),
    '[]')::text
from (select loid from synapsedb.unreplicated_large_object where loid > $1::text::oid order by loid limit 1000) batch
