-- The orphans that have not been dismissed, as JSON: at most $1, after the orphan at $3 of node $2.
select pg_catalog.to_json(o)::text
from (
    select node || '-' || pg_catalog.replace(commit_lsn::text, '/', '-') as id,
        node, commit_lsn, commit_time, acknowledged, outcome, reason, changes
    from synapsedb.orphan
    where not dismissed and (node, commit_lsn) > ($2, $3::text::pg_lsn)
    order by node, commit_lsn
    limit $1
) o
