-- The rows with the hashes $1, in that order: the number of copies and their locations, or nothing.
select copies, locations
from unnest($1::bigint[]) with ordinality as k(hash, place)
left join (
    select hash, count(*)::text as copies, (array_agg(ctid order by ctid))[1:1000]::text as locations
    from (select {hash} as hash, t.ctid from {rows} offset 0) hashed
    where hash = any ($1::bigint[])
    group by hash) found using (hash)
order by place
