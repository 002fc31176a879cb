-- The files of the partially stored tables, their TOAST tables and their indexes. A table cannot return to all nodes during a join.
-- File nodes are unique only within a tablespace, so one that occurs twice is copied.
with heap (oid) as (
    select unnest(array[c.oid, c.reltoastrelid]) from synapsedb.placement p join pg_class c on c.oid = p.relation
    where p.replicas is not null and p.nodes <> '{}')
select (select oid from pg_database where datname = current_database()) || '/' || relfilenode
from pg_class where relfilenode <> 0 group by relfilenode
having bool_and(oid in (table heap union select indexrelid from pg_index join heap on heap.oid = indrelid))
