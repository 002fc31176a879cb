-- Deletes the records that need no attention after $1 days, except those of the terms $2, which are still being resolved.
with expired as (
    delete from synapsedb.orphan
    where (dismissed or not acknowledged or outcome = 'replayed') and term <> all ($2::bigint[])
        and commit_time < pg_catalog.now() - pg_catalog.make_interval(days => $1)
    returning node, commit_lsn
)
delete from synapsedb.orphan_statement s using expired e where (s.node, s.commit_lsn) = (e.node, e.commit_lsn)
