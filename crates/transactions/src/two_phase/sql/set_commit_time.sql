-- The transaction ID of the prepared transaction $1. Also sets the timestamp of the session's next commit to $2.
select transaction::text, pg_catalog.pg_replication_origin_xact_setup('0/0', $2::text::timestamptz)::text
from pg_catalog.pg_prepared_xacts where gid = $1
