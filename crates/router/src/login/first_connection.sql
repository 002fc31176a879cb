-- The settings of the startup packet, and statement_timeout from any source.
select name, setting, context, source, {is_in_temporary_schema}
from pg_catalog.pg_settings
where source operator(pg_catalog.=) 'client' or name operator(pg_catalog.=) 'statement_timeout'
