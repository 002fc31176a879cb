-- The commit scope, and whether the transaction has written.
select pg_catalog.left(pg_catalog.current_setting('synapsedb.commit_scope', true), 64),
    pg_catalog.pg_current_xact_id_if_assigned() is not null
