-- Updates the probe row of node $1, which is this node, and returns the row.
insert into synapsedb.probe as p values ($1::text::integer, pg_catalog.gen_random_uuid(), pg_catalog.clock_timestamp())
on conflict on constraint probe_pkey do update set written_at = excluded.written_at
returning pg_catalog.to_json(p)::text
