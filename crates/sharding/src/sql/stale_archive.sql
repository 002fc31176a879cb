-- The rows of synapsedb.stale_archive as text, and their tables if this node still archives. No row if there are none.
select array_agg(concat_ws(' ', relation::oid, format)), coalesce(array_agg(relation::oid) filter (where synapsedb.is_archiving()), '{}')
from synapsedb.stale_archive having count(*) > 0
