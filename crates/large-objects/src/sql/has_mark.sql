-- Whether this node has applied the probe row $1, and therefore everything that its node had committed before.
select exists (select from synapsedb.probe p, pg_catalog.json_populate_record(null::synapsedb.probe, $1::text::json) mark
    where p.node = mark.node and p.written_at >= mark.written_at)::text
