-- Logs a resolved conflict. Rows are passed as JSON objects of strings, and stored with the table's types.
insert into synapsedb.conflict (schema_name, table_name, type, resolution, policy, key, local_row, remote_row, local_node,
    local_lsn, local_time, remote_node, remote_lsn, remote_time, remote_vector, detail, settled, kept_row)
values ($1, $2, $3, $4, $5, synapsedb.typed_as_owner($1, $2, $6), {local_row}, {remote_row},
    $9::integer, nullif($10::pg_lsn, '0/0'), $11::timestamptz, $12::integer, $13::pg_lsn, $14::timestamptz, $15::jsonb, $16, $17,
    {kept_row})
