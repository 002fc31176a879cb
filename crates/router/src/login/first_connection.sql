-- The settings of the startup packet, and those that a startup packet could set.
select name, setting, context, source, {is_in_temporary_schema}
from pg_catalog.pg_settings
where source operator(pg_catalog.=) 'client' or context operator(pg_catalog.=) any ('{user,superuser}')
