-- The last column of a marker, which enables warnings for the commit. scope_guard.sql follows.
    case when pg_catalog.current_setting('client_min_messages') operator(pg_catalog.=) 'error' then
        pg_catalog.set_config('client_min_messages', 'warning', true)
    end
