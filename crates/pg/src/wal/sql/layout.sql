-- The sizes of a WAL segment and page, the end of the flushed WAL, the maximum alignment, and the major version.
select bytes_per_wal_segment::bigint, wal_block_size::bigint, (pg_catalog.pg_current_wal_flush_lsn() - '0/0')::bigint,
    max_data_alignment, pg_catalog.current_setting('server_version_num')::integer / 10000
from pg_catalog.pg_control_init()
