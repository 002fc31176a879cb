-- The last row of each migration.
select distinct on (name) name, checksum, is_complete, statements, job,
    pg_catalog.to_char(finished_at at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"'), statements_checksum
from synapsedb.migration
order by name, statements desc, is_complete desc
