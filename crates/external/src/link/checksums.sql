-- The checksum and the number of rows of each hash bucket. Each row also counts in a negative bucket by its key alone, which
-- reveals a missing row even while it is being updated. OFFSET keeps the hashes from being computed twice.
select bucket::integer, sum(hash >> 32)::bigint, count(*) filter (where bucket >= 0)
from (select {row_hash}, {key_hash} from only {table} offset 0) hashes (of_row, of_key),
    lateral (values (of_row & 16383, of_row), (-1 - (of_key & 16383), of_key)) entries (bucket, hash)
group by 1
