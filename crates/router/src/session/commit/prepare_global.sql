-- Whether the transaction needs a vote, and the votes and keys that sharding has recorded. A transaction that needs no
-- vote commits in scope local. The router substitutes the GID and the name of a written table for the parameters.
select case when pg_catalog.set_config('synapsedb.written_table', '$2', true) is null then null
        when synapsedb.prepare_global($1) then true
        else pg_catalog.set_config('synapsedb.commit_scope', 'local', true) is null
    end,
    pg_catalog.current_setting('synapsedb.required_votes', true),
    pg_catalog.current_setting('synapsedb.plain_keys', true)
