-- The settings of the server's configuration files, as lines of postgresql.conf. pg_file_settings includes custom
-- parameters and those that a role overrides. pg_settings covers files that were edited since the server read them.
select distinct on (pg_catalog.lower(name)) pg_catalog.format('%s = ''%s''', name,
    pg_catalog.replace(pg_catalog.regexp_replace(setting, E'([''\\\\])', E'\\1\\1', 'g'), E'\n', E'\\n'))
from (
    select 1, name, setting, sourcefile from pg_catalog.pg_file_settings where applied
    union all
    select 2, name, reset_val, sourcefile from pg_catalog.pg_settings where source = 'configuration file'
) settings (precedence, name, setting, sourcefile)
-- The agent writes this file for each node.
where coalesce(sourcefile, '') not like '%/synapsedb.conf'
order by pg_catalog.lower(name), precedence
