-- The settings that this server must change for a link. Recent minor releases restrict the output plugins.
select format('%s = %L', name, case when name ~ 'libraries' then concat_ws(', ', nullif(current, ''), value) else value end)
from (values ('wal_level', 'logical', ''), ('track_commit_timestamp', 'on', ''), ('shared_preload_libraries', 'pglogical', ''),
        ('pglogical.conflict_resolution', 'last_update_wins', ''), ('output_plugin_libraries', 'pglogical_output', null)) s (name, value, if_unknown),
    coalesce(current_setting(name, true), if_unknown) current
where current !~ ('\m' || value || '\M')
