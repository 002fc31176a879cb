-- One row if the GID $1 is prepared. Unless this node is its origin ($2), only the agent's own vote counts.
select from pg_catalog.pg_prepared_xacts
where gid = $1 and database = pg_catalog.current_database() and ($2 or owner = current_user)
