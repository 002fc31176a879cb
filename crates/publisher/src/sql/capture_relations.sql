-- Replicates the relations that were created without an event trigger. Copying a large table has no time limit.
set local statement_timeout = 0;
select synapsedb.capture_relations()
