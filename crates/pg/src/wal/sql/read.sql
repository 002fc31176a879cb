-- $3 bytes at offset $2 of the segment that contains position $1. At a boundary, some versions name the previous segment.
select pg_catalog.pg_read_binary_file('pg_wal/' || pg_catalog.pg_walfile_name($1::text::pg_lsn + 1), $2, $3)
