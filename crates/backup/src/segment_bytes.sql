select setting::bigint from pg_catalog.pg_settings where name = 'wal_segment_size'
