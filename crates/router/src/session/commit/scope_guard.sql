-- The condition of the markers: whether the transaction has written. Fails if the transaction is about to commit changes
-- without the vote that its commit scope requires. The query of a new WITH HOLD cursor runs during the commit.
where case
    when coalesce(pg_catalog.lower(pg_catalog.current_setting('synapsedb.commit_scope', true)), '')
        operator(pg_catalog.=) any ('{"",local}')
    then pg_catalog.pg_current_xact_id_if_assigned() is not null
    when pg_catalog.pg_current_xact_id_if_assigned() is not null or exists (
        select from pg_catalog.pg_cursor()
        where is_holdable and creation_time operator(pg_catalog.>=) pg_catalog.now())
    then pg_catalog.concat('synapsedb.commit_scope is not local')::pg_catalog.bool
end
