-- The properties of one object. A value longer than $3 characters is truncated and followed by its hash.
select p.key, case when pg_catalog.length(p.value) <= $3 then p.value
    else pg_catalog.left(p.value, $3) || '... (md5 ' || pg_catalog.md5(p.value) || ')' end
from synapsedb.schema_object o cross join lateral pg_catalog.jsonb_each_text(synapsedb.full_definition(o)) p
where o.class = $1 and o.object = $2
