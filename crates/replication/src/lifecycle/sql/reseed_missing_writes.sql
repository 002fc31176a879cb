-- What this member lacks of node $1, which has the orphans $2.
(select pg_catalog.format('a change from node %s is quarantined', origin) from synapsedb.quarantine where origin = $1 limit 1)
union all
(select 'the orphans are not listed yet' from pg_catalog.unnest($2::text[]) lsn
    where not exists (select from synapsedb.orphan where node = $1 and commit_lsn = lsn::pg_lsn) limit 1)
