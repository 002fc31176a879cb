-- A comparison that began at $3 has found table $1.$2 equal to that of a majority, or with $4 to that of all members. It may have
-- passed a row before a later suspicion arose.
with outdated as (
    select relation from synapsedb.table_difference
    where relation = synapsedb.relation_oid($1, $2) and (kind = 'different' or found_at < $3)
), removed as (
    delete from synapsedb.table_difference where $4 and relation in (table outdated))
update synapsedb.table_difference set kind = 'different' where not $4 and kind <> 'different' and relation in (table outdated)
