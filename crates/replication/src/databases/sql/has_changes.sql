-- Whether slot $1 has a change before the position $2.
select exists (select from pg_catalog.pg_logical_slot_peek_binary_changes($1::text::name, $2::text::pg_lsn, 1,
    'proto_version', '1', 'publication_names', 'synapsedb'))
