-- The commit scope, whether the transaction has written, and whether its commit will run the query of a WITH HOLD cursor.
select pg_catalog.left(pg_catalog.current_setting('synapsedb.commit_scope', true), 64),
    pg_catalog.pg_current_xact_id_if_assigned() is not null,
    exists (
        select from pg_catalog.pg_cursor()
        where is_holdable and creation_time operator(pg_catalog.>=) pg_catalog.now())
