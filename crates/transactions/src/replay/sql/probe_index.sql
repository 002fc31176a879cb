-- For rows that this transaction wrote: how many of them the index constrains, how many visible rows match them, and the
-- keys of one conflict, if any. Unqualified column names refer to the innermost table.
select pg_catalog.count(*)::text, coalesce(pg_catalog.sum(m.matches), 0)::text,
    (pg_catalog.min(m.conflict))[1], (pg_catalog.min(m.conflict))[2]
from (select ctid as location, {elements} from only {table} where ctid = any ({locations}::pg_catalog.tid[]) and {is_constrained}
        offset 0) {written},
    lateral (select pg_catalog.count(*) as matches,
            pg_catalog.min(array[pg_catalog.concat_ws(', ', {key}), pg_catalog.concat_ws(', ', {existing})] collate pg_catalog."default")
                filter (where ctid <> {written}.location) as conflict
        from only {table} where {predicate} and {conflicts}) m
