-- What determines the meaning of a maintenance command, as hex-encoded JSON, which no client encoding changes.
select 'synapsedb.maintenance', pg_catalog.encode(pg_catalog.convert_to(pg_catalog.json_build_object(
    'session_user', session_user,
    'role', pg_catalog.current_setting('role'),
    'settings', pg_catalog.json_build_object(
        'search_path', pg_catalog.left(pg_catalog.current_setting('search_path'), 4096),
        'maintenance_work_mem', pg_catalog.current_setting('maintenance_work_mem'),
        'default_statistics_target', pg_catalog.current_setting('default_statistics_target')),
    'temporary', array(
        select relname from pg_catalog.pg_class
        where relnamespace operator(pg_catalog.=) pg_catalog.pg_my_temp_schema()
            and relname operator(pg_catalog.=) any (array[{names}]::pg_catalog.name[])
        limit 256)
)::pg_catalog.text, 'UTF8'), 'hex')
