-- The prepared transactions of this database: the GID, and whether the agent's role owns it.
select gid, coalesce(owner = current_user, false)
from pg_catalog.pg_prepared_xacts where database = pg_catalog.current_database()
