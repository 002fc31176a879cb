-- Moves the quarantined changes $1 to the conflict log, with the explanation $2.
with discarded as (delete from synapsedb.quarantine where id = any ($1) returning *)
insert into synapsedb.conflict (schema_name, table_name, type, resolution, key, remote_row, remote_node, remote_lsn, remote_time, detail)
select schema_name, table_name, 'obsolete', 'skip', old_row, new_row, origin, commit_lsn, commit_time,
    pg_catalog.concat($2::text, '. The ', kind, ' was quarantined: ', reason, '. Statement: ' || statement)
from discarded order by id
