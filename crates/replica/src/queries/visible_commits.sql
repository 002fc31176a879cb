-- For each transaction ID in $1, in order, whether its rows are visible. An ID has no epoch, so it is assumed to be
-- within 2^31 of the next ID.
with now as (
    select pg_catalog.pg_current_snapshot() as snapshot
)
select pg_catalog.pg_visible_in_snapshot(
        (next.id + ((commits.xid - next.id + 2147483648) & 4294967295) - 2147483648)::text::xid8,
        now.snapshot)
from now
    cross join lateral (
        select pg_catalog.pg_snapshot_xmax(now.snapshot)::text::bigint as id
    ) next
    cross join pg_catalog.unnest($1::bigint[]) with ordinality commits (xid, place)
order by commits.place
