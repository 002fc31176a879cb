-- Records an orphan. The message marks the transaction, so that it is an orphan itself if this node is no longer the primary.
with recorded as (
    insert into synapsedb.orphan (node, commit_lsn, commit_time, term, acknowledged, outcome, reason, changes)
    values ($1, $2::text::pg_lsn, $3::text::timestamptz, $4, $5,
        case when $6::text is null then 'replayed' else 'discarded' end, $6, $7)
)
select pg_catalog.pg_logical_emit_message(true, 'synapsedb.endpoint', 'replay'::text)::text
