-- The settings with which pg_cron would not run each job once per cluster. They change only at a restart.
select warning from (values
    ('cron.log_run', 'off', 'every node runs the jobs of pg_cron, because cron.log_run is off; turn it on and restart the nodes'),
    ('cron.database_name', 'postgres', 'the jobs of pg_cron are not replicated; set cron.database_name to a replicated database')
) w (name, setting, warning) join pg_catalog.pg_settings using (name, setting)
where setting <> pg_catalog.current_database()
