-- The data of a replicated database that exists only on this node.
(select pg_catalog.format('large object %s is not replicated', m.oid) from pg_catalog.pg_largeobject_metadata m
    where not synapsedb.replicates_large_objects() or not exists (select from synapsedb.large_object where loid = m.oid)
    limit 1)
union all
(select 'a change that the node could not publish is quarantined' from synapsedb.quarantine
    where origin = (select node from synapsedb.node) limit 1)
