-- One row for each replication origin whose name starts with $1, and that has progress or has been held by a session.
select from pg_catalog.pg_show_replication_origin_status() where pg_catalog.starts_with(external_id, $1)
