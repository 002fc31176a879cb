-- The distinct rows of the buckets $1: the hash as key, the number of copies as content, and their locations as version.
select array[hash::text], count(*)::text, (array_agg(ctid order by ctid))[1:1000]::text
from (select {hash} as hash, t.ctid from {rows} offset 0) hashed
where hash & 4095 = any ($1::bigint[])
group by hash
