select name, setting, context
from pg_catalog.pg_settings
where source operator(pg_catalog.=) 'client'
