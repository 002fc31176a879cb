-- Renames the origin of the global transactions that the copied node published to $1. The origin keeps its number,
-- which is stored with the commit timestamps, and loses its position.
with dropped as materialized (
    select roident, pg_catalog.pg_replication_origin_drop(roname)
    from pg_catalog.pg_replication_origin where roname = $2)
insert into pg_catalog.pg_replication_origin (roident, roname) select roident, $1::text from dropped
