-- Deletes $2 copies of the row with hash $1 from the locations $3, and returns them.
delete from only {table} t
where t.ctid = any (($3::tid[])[1:$2::integer]) and {hash} = ($1::bigint[])[1]
returning pg_catalog.to_jsonb(t.*)::text, pg_catalog.pg_xact_commit_timestamp(t.xmin)::text
