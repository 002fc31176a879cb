-- The changes `s`, each with the row that it replaces. OFFSET keeps them in their order.
select s.*, r.* from {changes},
    lateral (select t.ctid as location, t.xmin as writer{old} from only {table} t where {same_key} offset 0) r
offset 0
