-- If the GID $1 is prepared, one row with whether the agent's role owns it, and its transaction ID.
-- The joins of the view pg_prepared_xacts would take longer than the rest.
select pg_catalog.pg_get_userbyid(ownerid) = current_user, transaction::text from pg_catalog.pg_prepared_xact()
where gid = $1 and dbid = (select oid from pg_catalog.pg_database where datname = pg_catalog.current_database())
