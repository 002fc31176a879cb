-- The tables that may have received a new file in or after transaction $1, which committed at $2.
select oid from pg_class
where relkind = 'r' and relfilenode <> oid
    and (age(xmin) between 0 and age($1::oid::text::xid) or pg_xact_commit_timestamp(xmin) > $2::text::timestamptz)
