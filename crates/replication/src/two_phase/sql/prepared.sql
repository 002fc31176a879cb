-- The prepared transactions of this database: the GID, whether the agent's role owns it, and its age in seconds.
select gid, coalesce(owner = current_user, false), extract(epoch from pg_catalog.now() - prepared)::float8
from pg_catalog.pg_prepared_xacts where database = pg_catalog.current_database()
