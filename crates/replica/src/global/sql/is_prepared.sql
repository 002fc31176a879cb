-- If the GID $1 is prepared, one row with whether the agent's role owns it.
select coalesce(owner = current_user, false) from pg_catalog.pg_prepared_xacts
where gid = $1 and database = pg_catalog.current_database()
