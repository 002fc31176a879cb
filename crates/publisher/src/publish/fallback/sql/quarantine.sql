-- Records that the other nodes may lack changes of a local transaction. Without a message, the entry cannot be retried.
insert into synapsedb.quarantine (origin, incarnation, commit_lsn, commit_time, position, schema_name, table_name, kind, reason,
    sqlstate, relation, is_gap, local_relation)
select node, incarnation, $1::text::pg_lsn, $2::text::timestamptz, 0, $3::text, $4::text, 'undecodable', $5::text, $6::text,
    $7::bytea, false, $8::oid
from synapsedb.node n
where not exists (select from synapsedb.quarantine q
    where (q.origin, q.incarnation, commit_lsn, local_relation) = (n.node, n.incarnation, $1::text::pg_lsn, $8::oid))
