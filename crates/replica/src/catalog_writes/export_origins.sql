-- The statements that create the replication origins again after pg_upgrade, with their numbers (see rename_origin.sql).
select coalesce(pg_catalog.string_agg(pg_catalog.format(
    'insert into pg_catalog.pg_replication_origin values (%s, %2$L); '
    'select pg_catalog.pg_replication_origin_advance(%2$L, %3$L)', o.roident, o.roname, s.remote_lsn), '; '), '')
from pg_catalog.pg_replication_origin o left join pg_catalog.pg_replication_origin_status s on s.local_id = o.roident
