-- Combines the branches of a query. `example` returns no row, and gives their columns a type and a collation.
with synapsedb_original as ({original}
){sources}
select {targets} from (
    select {values}
    from (select synapsedb.cast_like(branch, null::text[]) as texts
        from synapsedb.gather_shards({arguments}, {remote}) branch offset 0) gathered
    left join (select * from ({branch}) branch where false) example on true
    offset 0) parts{clauses}
