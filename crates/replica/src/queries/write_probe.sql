-- Writes the local probe row. Its arrival on another node proves that all earlier commits have arrived.
insert into synapsedb.probe (node, boot, written_at) values ($1, $2::text::uuid, clock_timestamp())
on conflict on constraint probe_pkey do update set boot = excluded.boot, written_at = excluded.written_at
returning xmin::text::bigint
