-- Whether a relation was created without an event trigger, and has not been replicated yet.
select exists (select from synapsedb.uncaptured_relation)
