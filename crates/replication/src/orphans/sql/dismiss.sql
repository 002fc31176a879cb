-- Dismisses one discarded orphan, or all of them if $1 is null. The record stays, so that no primary resolves it again.
with dismissed as (
    update synapsedb.orphan set dismissed = true
    where outcome = 'discarded' and not dismissed and ($1::integer is null or (node, commit_lsn) = ($1, $2::text::pg_lsn))
    returning node, commit_lsn
),
deleted as (
    delete from synapsedb.orphan_statement s using dismissed d where (s.node, s.commit_lsn) = (d.node, d.commit_lsn)
)
select pg_catalog.count(*) from dismissed
