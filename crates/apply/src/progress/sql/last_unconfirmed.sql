-- The last position of origin $2, or of its parallel workers, in a temporary copy of slot $1. An origin message consists of the
-- letter O, the position and the name.
select coalesce(max(('x' || encode(substr(data, 2, 8), 'hex'))::bit(64)::bigint), 0)
from pg_copy_logical_replication_slot($1::text::name, ('synapsedb_progress_' || pg_backend_pid())::name, true) copied,
    pg_logical_slot_peek_binary_changes(copied.slot_name, null, null,
        'proto_version', '1', 'publication_names', 'synapsedb', 'messages', 'true')
where case when get_byte(data, 0) = ascii('O')
    then encode(substr(data, 10, length(data) - 10), 'escape') ~ ('^' || $2::text || '($|_w)') end
