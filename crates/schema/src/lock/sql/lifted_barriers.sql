-- The tables that still have triggers of lifted barriers, and the names of the triggers.
select relation::oid, pg_catalog.array_agg(trigger_name::text) from synapsedb.lifted_barriers() group by relation
