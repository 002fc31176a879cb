-- One row for each table with gaps, oldest first: its name, the kind and SQLSTATE of the first gap, the ID of the last, whether
-- the table may be repaired automatically, and whether it existed here when the gaps were recorded.
select g.schema_name, g.table_name, oldest.kind, oldest.sqlstate, last_id, g.may_repair, existed
from (
    select schema_name, table_name, min(id) as id, max(id) as last_id, bool_and(may_repair) as may_repair,
        bool_and(local_relation is not null) as existed
    from synapsedb.gap group by 1, 2) g
join synapsedb.gap oldest using (id)
order by id
