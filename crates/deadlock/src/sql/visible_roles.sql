-- The roles whose statements pg_stat_activity shows to role $1, or to the owner of prepared transaction $2.
select other.rolname::text
from pg_catalog.pg_roles viewer, pg_catalog.pg_roles other
where viewer.rolname = coalesce($1::text, (select owner::text from pg_catalog.pg_prepared_xacts where gid = $2::text))
    and (pg_catalog.pg_has_role(viewer.oid, other.oid, 'usage')
        or pg_catalog.pg_has_role(viewer.oid, 'pg_read_all_stats', 'usage'))
