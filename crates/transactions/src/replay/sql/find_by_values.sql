-- The changes `s`, each with a row that has all its old values. Equal changes get different rows, preferably rows that no
-- other transaction has locked, and among those the oldest, which the writer has most likely seen. The result ends before the
-- first change without a row, whose row an earlier change may write.
with s as materialized (select * from {changes}),
copies as materialized (
    select pg_catalog.array_agg(n order by n) filter (where n is not null) as numbers,
        pg_catalog.array_agg(location) filter (where n is null) as locations
    from (
        select c.key, null::integer as n, c.location from ({candidates}) c where (c.key in (select key from s)) is true
        union all
        select key, n, null from s) as both_sides
    group by key
),
pairs as materialized (
    select p.n, p.location from copies,
        lateral (select array(
            select t.ctid from only {table} t where t.ctid = any (copies.locations) order by pg_catalog.age(t.xmin) desc
            limit pg_catalog.cardinality(copies.numbers) {lock} skip locked) as free offset 0) f,
        rows from (pg_catalog.unnest(numbers), pg_catalog.unnest(case
            when pg_catalog.cardinality(free) = pg_catalog.cardinality(numbers) then free
            else free || array(select pg_catalog.unnest(locations) except select pg_catalog.unnest(free)) end)) p (n, location)
    where p.n is not null
),
found as materialized (
    select pg_catalog.array_agg(location order by n) from pairs
    where (n >= (select pg_catalog.min(n) from pairs where location is null)) is not true
)
select s.*, r.* from s,
    lateral (select t.ctid as location, t.xmin as writer{old} from only {table} t where t.ctid = (table found)[s.n + 1] offset 0) r
offset 0
