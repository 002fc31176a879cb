-- The row count and the sum of the hashes for each of 4096 buckets.
select hash & 4095, count(*), sum(hash)::text from (select {hash} as hash from {rows} offset 0) hashed group by 1
