-- Marks the database as the additional database {id}, removes the state of its template, and commits.
select synapsedb.advance_sequences();
truncate synapsedb.additional_database, synapsedb.probe, synapsedb.conflict, synapsedb.quarantine, synapsedb.global_object,
    synapsedb.global_agreed, synapsedb.sequence, synapsedb.sequence_taken, synapsedb.orphan, synapsedb.orphan_statement,
    synapsedb.revert, synapsedb.global_commit, synapsedb.duplicate_commit, synapsedb.pending_ddl, synapsedb.table_gap,
    synapsedb.large_object, synapsedb.large_object_attributes, synapsedb.large_object_page;
select pg_catalog.setval('synapsedb.shard_gate', 0), pg_catalog.setval('synapsedb.primary_gate', 0);
select synapsedb.set_large_object_replication(true);
insert into synapsedb.additional_database values ({id}, false);
commit
