-- The rows of a range: key, hash, version.
select {key_texts}, {hash}::text, t.xmin::text from {rows} order by {keys} limit $1
