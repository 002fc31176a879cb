-- Sets the parameters in a JSON object for the transaction, where null means the initial value. Does nothing under
-- another search path or role, because PostgreSQL can then analyze a statement again under the current settings.
select
from (select {settings}::pg_catalog.jsonb) original (settings), pg_catalog.jsonb_each_text(settings)
where case
    when key operator(pg_catalog.=) any ('{search_path,role}')
        or value operator(pg_catalog.=) pg_catalog.current_setting(key)
        or pg_catalog.current_setting('role') operator(pg_catalog.<>) (settings operator(pg_catalog.->>) 'role')
        then false
    when pg_catalog.current_setting('search_path') operator(pg_catalog.=) coalesce(
            settings operator(pg_catalog.->>) 'search_path',
            (select reset_val from pg_catalog.pg_settings where name operator(pg_catalog.=) 'search_path'))
        then pg_catalog.set_config(key, value, true) is null
end
