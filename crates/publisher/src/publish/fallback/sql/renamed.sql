-- Whether a name may have changed in or after transaction $2, which committed at $3 with the IDs $4: first that of table $1 or of
-- a dropped column, then that of its schema or one of its enum values. Renaming a table updates its row type. Nothing updates
-- its system columns.
with recursive types (oid) as (
    select reltype from pg_class where oid = $1
    union
    select part from types join pg_type t using (oid), lateral (
        select typelem union all select typbasetype
        union all select atttypid from pg_attribute where attrelid = typrelid and attnum > 0
        union all select rngsubtype from pg_range where t.oid in (rngtypid, rngmultitypid)) p (part)
), names (kind, writer, command) as (
    select 'table', xmin, cmin from pg_type where typrelid = $1
    union all select 'schema', n.xmin, n.cmin from pg_namespace n join pg_class c on relnamespace = n.oid where c.oid = $1
    union all select case when attisdropped then 'dropped' else 'column' end, xmin, cmin from pg_attribute where attrelid = $1
    union all select 'enum', xmin, cmin from pg_enum where enumtypid in (select oid from types)
)
select kinds @> '{table}' or kinds @> '{dropped,column}', kinds && '{schema,enum}'
from (
    select coalesce(array_agg(kind), '{}') as kinds from names, pg_attribute created
    where (attrelid, attnum) = ($1, -1) and case when writer::text::oid = any ($4)
        then created.xmin::text::oid <> all ($4) or command::text::bigint > created.cmin::text::bigint
        else age(writer) between 0 and age($2::oid::text::xid) or pg_xact_commit_timestamp(writer) > $3::text::timestamptz end) changed
