-- Marks the database as the additional database {id}, removes the state of its template, and commits.
select synapsedb.advance_sequences();
-- TRUNCATE would create files, and change catalog_fingerprint().
delete from synapsedb.additional_database;
delete from synapsedb.probe;
delete from synapsedb.global_object;
delete from synapsedb.global_agreed;
delete from synapsedb.sequence;
delete from synapsedb.sequence_taken;
do $empty$
declare
    tables constant regclass[] := string_to_array('synapsedb.conflict, synapsedb.quarantine, synapsedb.orphan, synapsedb.orphan_statement,
        synapsedb.revert, synapsedb.global_commit, synapsedb.duplicate_commit, synapsedb.pending_ddl, synapsedb.table_gap,
        synapsedb.table_difference, synapsedb.large_object, synapsedb.large_object_attributes, synapsedb.large_object_page', ',')::regclass[];
begin
    if exists (select from unnest(tables) t where pg_relation_size(t) > 0) then
        execute 'truncate ' || array_to_string(tables, ', ');
    end if;
end
$empty$;
select pg_catalog.setval('synapsedb.shard_gate', 0), pg_catalog.setval('synapsedb.primary_gate', 0);
select synapsedb.set_large_object_replication(true);
insert into synapsedb.additional_database values ({id}, false);
commit
