-- The number of unpublished transactions in slot $1 after $2, and the number of subscriptions. The first byte
-- identifies a message: O for an origin, T for a truncate, and I, U and D for rows, followed by their table.
-- Transactions with the origin synapsedb_global are this node's own.
select (select pg_catalog.count(*) from (
        select from pg_catalog.pg_logical_slot_peek_binary_changes($1::text::name, null, null,
            'proto_version', '1', 'publication_names', 'synapsedb')
        group by xid::text
        having pg_catalog.max(lsn) > $2::text::pg_lsn
            and not pg_catalog.bool_or(substr(data, 1, 1) = 'O' and substr(data, 10, 10) = 'synapsedb_'
                and substr(data, 10, 16) <> 'synapsedb_global')
            and pg_catalog.bool_or(substr(data, 1, 1) = 'T' or substr(data, 1, 1) in ('I', 'U', 'D') and substr(data, 2, 4) not in (
                select pg_catalog.oidsend(oid) from pg_catalog.pg_class
                where relnamespace = 'synapsedb'::pg_catalog.regnamespace
                    and relname not in ('ddl', 'policy', 'verify_exclusion', 'global_object', 'sequence_taken', 'orphan', 'orphan_statement',
                        'migration', 'copy_progress', 'stream_control',
                        'large_object', 'large_object_attributes', 'large_object_page')))) unpublished),
    (select pg_catalog.count(*) from pg_catalog.pg_subscription)
        + (select pg_catalog.count(*) from pg_catalog.pg_replication_slots where plugin = 'pglogical_output')
