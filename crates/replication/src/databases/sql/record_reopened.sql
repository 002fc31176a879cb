-- Records whether database $1 is open temporarily ($2). The agent's own change of row version $3 must not resume it.
update synapsedb.database r set is_reopened = $2,
    shared_version = pg_catalog.regexp_replace(r.shared_version, '^' || $3::text || '(?=/)', d.xmin::text)
from pg_catalog.pg_database d where r.oid = $1 and d.oid = r.oid
