-- The commit scope with which a session starts.
select pg_catalog.current_setting('synapsedb.commit_scope', true)
