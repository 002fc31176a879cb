-- For rows with the hashes $1, $2 copies and the locations $3: both again, the values and the commit time; nothing if they moved.
select found.*
from unnest($1::bigint[], $2::text[], $3::text[]) with ordinality as k(hash, copies, locations, place)
left join lateral (
    select k.copies, k.locations, {value_texts} as texts, pg_catalog.pg_xact_commit_timestamp(t.xmin)::text
    from only {table} t where t.ctid = (k.locations::tid[])[1] and {hash} = k.hash limit 1
) found on true
order by k.place
