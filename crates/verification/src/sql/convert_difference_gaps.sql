-- Converts the gaps that earlier releases recorded for differing tables. may_repair meant that a majority had outvoted the node.
with removed as (delete from synapsedb.table_gap where kind = 'different' returning local_relation, may_repair)
insert into synapsedb.table_difference (relation, kind)
select local_relation, case when pg_catalog.bool_or(may_repair) then 'suspect' else 'different' end
from removed where local_relation is not null group by 1
on conflict do nothing
