-- Looks up keys in one index. The WITH query is never run, but takes the definition lock before the table's name is resolved.
with definitions as (select from synapsedb.definition_lock for key share)
select pg_catalog.count(found.value)
from rows from ({arrays}) k ({names}), lateral (select {value} from only {table} t where {conditions} limit 1) found (value)
where {guard}::pg_synapsedb.prefetched_table[] is not null
