-- Records the revert in its own transaction. The replaced rows count as rewritten, so that a concurrent write that arrives
-- later is resolved against their true writers. Parameters: node, incarnation, snapshot, start LSN, start time, tables.
with rewritten as (
    insert into synapsedb.altered (id, relation) overriding system value
        select synapsedb.entry_number(), quoted::regclass from pg_catalog.unnest($6::text[]) quoted)
insert into synapsedb.revert (node, incarnation, transaction_id, snapshot, start_lsn, start_time)
    values ($1, $2, pg_catalog.pg_current_xact_id(), $3, $4::text::pg_lsn, $5::text::timestamptz)
    -- Like a rewrite, this invalidates the cached plans of all sessions.
    returning synapsedb.invalidate_relations($6::text[]::regclass[])
