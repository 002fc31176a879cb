-- Whether the server allows so many replication origins that optional ones cannot displace those of 16 members.
select coalesce(pg_catalog.current_setting('max_active_replication_origins', true),
    pg_catalog.current_setting('max_replication_slots'))::integer >= 128
