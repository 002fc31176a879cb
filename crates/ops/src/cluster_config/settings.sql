-- The server's parameters with their sources. A value that this session overrides is replaced by the built-in default.
select lower(name),
       case when source in ('client', 'user', 'database', 'database user') then coalesce(boot_val, '')
            else pg_catalog.current_setting(name) end,
       source, pending_restart
from pg_catalog.pg_settings
