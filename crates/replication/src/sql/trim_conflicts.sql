-- Deletes the resolved conflicts that exceed the retention period or the retention count. A row that a repair has replaced may
-- be the last copy, and is exempt from the count. A row that a unique conflict has deleted is exempt from both.
delete from synapsedb.conflict
where kept_row is null and (at < pg_catalog.clock_timestamp() - pg_catalog.make_interval(days => $1)
    or id <= (select max(id) - $2 from synapsedb.conflict) and (type is distinct from 'repair' or local_row is null))
