-- Stores the gate $1 with the deadline $2, or with one that is $3 ms away. Returns the server's clock in Unix milliseconds.
select now_ms, pg_catalog.setval('synapsedb.ddl_gate', (coalesce($2::bigint, now_ms + $3::bigint) << 20) | $1::bigint)
from cast(pg_catalog.floor(pg_catalog.date_part('epoch', pg_catalog.clock_timestamp()) * 1000) as bigint) now_ms
