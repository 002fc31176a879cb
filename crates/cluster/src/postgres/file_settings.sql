-- The settings of the server's configuration files, as lines of postgresql.conf. pg_file_settings includes custom
-- parameters and those that a role overrides. pg_settings covers files that were edited since the server read them.
select distinct on (pg_catalog.lower(name)) pg_catalog.format('%s = ''%s''', pg_catalog.lower(name),
    pg_catalog.replace(pg_catalog.regexp_replace(setting, E'([''\\\\])', E'\\1\\1', 'g'), E'\n', E'\\n'))
from (
    select 1, seqno, name, setting, sourcefile from pg_catalog.pg_file_settings where applied
    union all
    select 2, 0, name, reset_val, sourcefile from pg_catalog.pg_settings where source = 'configuration file'
    union all
    -- The values to which ALTER SYSTEM RESET returns.
    select 3, seqno, name, setting, sourcefile from pg_catalog.pg_file_settings
    where error is null and pg_catalog.lower(name) in (
        select pg_catalog.lower(name) from pg_catalog.pg_file_settings where sourcefile like '%/postgresql.auto.conf')
) settings (precedence, seqno, name, setting, sourcefile)
-- The copy has its own versions of these files.
where coalesce(sourcefile, '') not like all (array['%/synapsedb.conf', '%/postgresql.auto.conf'])
order by pg_catalog.lower(name), precedence, seqno desc
