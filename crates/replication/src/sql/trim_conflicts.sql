-- Deletes the resolved conflicts that exceed the retention period or the retention count.
delete from synapsedb.conflict
where at < pg_catalog.clock_timestamp() - pg_catalog.make_interval(days => $1)
    or id <= (select max(id) - $2 from synapsedb.conflict)
