-- The consequences of the keys in $1, a JSON object by table name.
select synapsedb.sharding_notes(array_agg(attrelid), jsonb_object_agg(attrelid, attnum))
from json_each_text($1::text::json) join pg_attribute on (attrelid, attname) = (key::regclass, value::name)
