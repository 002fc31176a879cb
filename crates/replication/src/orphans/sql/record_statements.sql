-- Retains one part of a discarded orphan.
insert into synapsedb.orphan_statement values ($1, $2::text::pg_lsn, $3, $4)
