-- The xid and the GID of each prepared transaction in the replicated database, and whether the agent's role owns it.
select transaction::text, gid, coalesce(owner = current_user, false)
from pg_catalog.pg_prepared_xacts where database = pg_catalog.current_database()
