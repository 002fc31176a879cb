-- The names and the replica identity of table $1, if it is published. The last column shows whether the table may have been
-- altered after transaction $2, which committed at $3 with the IDs $4. Nothing here locks the table.
select nspname::text, relname::text, relreplident, exists (
    select from (select c.xmin union all select n.xmin union all select xmin from pg_attribute where attrelid = c.oid) w (writer)
    where writer::text::oid <> all ($4)
        and (age(writer) between 0 and age($2::oid::text::xid) or pg_xact_commit_timestamp(writer) > $3::text::timestamptz))
from pg_class c join pg_namespace n on n.oid = relnamespace
where c.oid = $1 and c.oid >= 16384 and relkind = 'r' and relpersistence = 'p'
