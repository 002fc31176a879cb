-- Repeats a user's logical message in the open transaction.
select pg_catalog.pg_logical_emit_message(true, $1::pg_catalog.text, pg_catalog.decode($2::pg_catalog.text, 'hex'))::pg_catalog.text
