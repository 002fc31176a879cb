select synapsedb.drop_obsolete_owner_objects();
-- The computed rows of DDL statements that were skipped.
delete from synapsedb.computed_batch
    where received_at < now() - interval '1 day' and not exists (select from synapsedb.quarantine where kind = 'ddl');
