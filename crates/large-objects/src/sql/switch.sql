-- Enables or disables the replication of large objects on all nodes, according to $1.
select 'null', synapsedb.tell_statement('ALTER LARGE OBJECT',
        pg_catalog.format('select synapsedb.set_large_object_replication(%L)', $1::text::boolean), current_user),
    synapsedb.set_large_object_replication($1::text::boolean)
