-- Sets the session's application_name. One row.
select pg_catalog.set_config('application_name', $1, false)
