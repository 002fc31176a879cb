-- For rows that this transaction wrote: how many of them the index constrains, how many visible rows match them, and how
-- many of those are other rows. Unqualified column names refer to the innermost table.
select pg_catalog.count(*)::text, coalesce(pg_catalog.sum(m.matches), 0)::text, coalesce(pg_catalog.sum(m.others), 0)::text
from (select ctid as location, {elements} from only {table} where ctid = any ({locations}::pg_catalog.tid[]) and {is_constrained}
        offset 0) {written},
    lateral (select pg_catalog.count(*) as matches, pg_catalog.count(*) filter (where ctid <> {written}.location) as others
        from only {table} where {predicate} and {conflicts}) m
