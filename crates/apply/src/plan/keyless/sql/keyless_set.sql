-- Pairs the nth wanted copy of each row with the nth copy in the table, and changes those. The pairing sorts and hashes
-- instead of joining, since the apply session permits only nested loops.
with wanted as materialized (
    select w.key::text[] as key, w.number from unnest($1::text[]) with ordinality as w (key, number)
), copies as (
    select c.key, pg_catalog.row_number() over (partition by c.key) as copy, null::bigint as number, c.location
    from ({candidates}) as c
    where (c.key in (select key from wanted)) is true
    union all
    select key, pg_catalog.row_number() over (partition by key order by number), number, null from wanted
), found as materialized (
    select pg_catalog.array_agg(location order by number)
    from (select pg_catalog.max(number) as number, pg_catalog.max(location) as location from copies group by key, copy) as p
    where number is not null
), changed as (
    {change} returning 1
)
select {rows} - pg_catalog.count(*) from changed
having case when pg_catalog.count(*) < {required} then synapsedb.unmet() is null else true end
