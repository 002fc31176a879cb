-- The replication origin under which a transaction committed: its number (0 for none) and its name. The number is null
-- for a moment after the commit record has been written.
select c.roident, o.roname
from pg_catalog.pg_xact_commit_timestamp_origin($1::text::xid) c
left join pg_catalog.pg_replication_origin o on o.roident = c.roident
