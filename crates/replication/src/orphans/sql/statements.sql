-- Part $3 of the SQL of an orphan: NULL after the last part, and no row if there is no such discarded orphan.
select s.statements
from synapsedb.orphan o
left join synapsedb.orphan_statement s on (s.node, s.commit_lsn, s.part) = (o.node, o.commit_lsn, $3)
where (o.node, o.commit_lsn) = ($1, $2::text::pg_lsn) and o.outcome = 'discarded' and not o.dismissed
