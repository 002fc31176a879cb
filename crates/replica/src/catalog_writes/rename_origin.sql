-- Renames replication origin $2 to $1, and discards its position. Commit timestamps store the origin's number, which
-- pg_replication_origin_create() cannot choose.
with dropped as materialized (
    select roident, pg_catalog.pg_replication_origin_drop(roname)
    from pg_catalog.pg_replication_origin where roname = $2)
insert into pg_catalog.pg_replication_origin (roident, roname) select roident, $1::text from dropped
