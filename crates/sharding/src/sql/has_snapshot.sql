-- A row if backend $1 waits for something that follows its statement's snapshot: the commit gate, or a row for longer than
-- insert_borrowed_briefly() does.
select from pg_catalog.pg_locks
where pid = $1 and not granted and (locktype = 'relation' and relation = 'synapsedb.commit_gate'::pg_catalog.regclass
    or locktype in ('tuple', 'transactionid') and waitstart < pg_catalog.statement_timestamp() - interval '150 ms')
