-- How many discarded orphans may have been acknowledged and have not been dismissed.
select pg_catalog.count(*) from synapsedb.orphan where outcome = 'discarded' and acknowledged and not dismissed
