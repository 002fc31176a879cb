-- An expression: whether new objects are temporary by default, which their statements do not show.
case when pg_catalog.strpos(pg_catalog.lower(pg_catalog.current_setting('search_path')), 'pg_temp') operator(pg_catalog.>) 0
    then pg_catalog.starts_with(pg_catalog.current_schema(), 'pg_temp')
end
