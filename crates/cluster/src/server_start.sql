-- Crash recovery keeps the postmaster, but resets the statistics.
pg_catalog.concat(extract(epoch from pg_catalog.pg_postmaster_start_time()), ' ',
    extract(epoch from pg_catalog.pg_stat_get_bgwriter_stat_reset_time()))
