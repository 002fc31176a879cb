-- Puts the statements of the JSON array $1 into the stream.
select pg_catalog.count(synapsedb.copy_statement(s ->> 0, s ->> 1, s ->> 2, s ->> 3, s -> 4,
    synapsedb.definition_search_path(s ->> 0, s ->> 1, (s -> 5 ->> 0)::pg_catalog.oid, (s -> 5 ->> 1)::pg_catalog.oid)))
from pg_catalog.jsonb_array_elements($1::text::jsonb) s
