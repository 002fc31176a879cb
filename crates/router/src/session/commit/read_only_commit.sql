-- Keeps the queries of WITH HOLD cursors from writing during a commit without a vote. The commit would first restore the
-- access mode of an enclosing transaction, so pg_export_snapshot() serves to fail inside a subtransaction.
select pg_catalog.pg_export_snapshot(),
    pg_catalog.set_config('transaction_read_only', 'on', true),
    pg_catalog.set_config('synapsedb.commit_scope', 'local', true)
