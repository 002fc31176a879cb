-- Logs that a remote row lost to a local write with a later timestamp, which had committed before the row arrived.
with gone (content, kept_row) as ({delete})
insert into synapsedb.conflict (schema_name, table_name, type, resolution, policy, remote_row, local_node, local_lsn,
    local_time, remote_node, remote_lsn, remote_time, remote_vector, detail, kept_row)
select {schema_name}, {table_name}, 'late', 'keep_local', 'last_write_wins', content, {origin}, {lsn}::pg_lsn,
    pg_catalog.to_timestamp({time} / 1000000.0), 0, '0/0', pg_catalog.clock_timestamp(), '{}'::jsonb,
    'a row arrived after a later local write had deleted it or taken its unique value', kept_row
from gone
returning id
