-- Sets the timestamp of the session's next commit to $3. Fails with 22012 unless transaction $2 is prepared as $1.
select pg_catalog.pg_replication_origin_xact_setup('0/0', $3::timestamptz), 1 / pg_catalog.count(*)
from pg_catalog.pg_prepared_xact() where gid = $1 and transaction = $2::xid
