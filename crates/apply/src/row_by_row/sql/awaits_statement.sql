-- A row if the quarantined change $1 was held back (SQLSTATE $2) for a statement that is still in quarantine.
select s.id::text from synapsedb.quarantine q
join synapsedb.quarantine s on (s.origin, s.commit_lsn, s.kind) = (q.origin, q.commit_lsn, 'ddl')
where q.id = $1::bigint and q.sqlstate = $2 and s.sqlstate in ('42P07', '42710', '42701')
    and (q.kind <> 'ddl' or s.position < q.position)
limit 1
