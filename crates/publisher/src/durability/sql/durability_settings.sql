-- The standby that commits wait for, and the default level of synchronous_commit.
select pg_catalog.current_setting('synchronous_standby_names'),
    coalesce((select setting from pg_catalog.pg_file_settings where name = 'synchronous_commit' and applied), 'on')
