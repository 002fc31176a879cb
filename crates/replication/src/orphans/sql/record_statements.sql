-- Retains one part of a discarded orphan: $4, followed by a statement with staged values.
insert into synapsedb.orphan_statement values ($1, $2::text::pg_lsn, $3, $4::text || {last})
