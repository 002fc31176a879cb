-- Writes a marker about a term. Reverted rows get a commit time before all others: once no concurrent write can arrive,
-- every write replaces them. core::guard relies on this time.
select pg_catalog.pg_logical_emit_message(true, $1::text, $2::text)::text,
    pg_catalog.pg_replication_origin_xact_setup('0/1', '2000-01-02 00:00:00+00')::text
