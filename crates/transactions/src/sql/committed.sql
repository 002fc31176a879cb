-- For each GID of $1, whether this node has committed the transaction.
select coalesce((select true from synapsedb.global_commit c where c.gid = g.gid), false)
from pg_catalog.unnest($1::text[]) with ordinality g (gid, place)
order by g.place
