-- Combines begin_apply.sql and end_apply.sql, for a transaction that started with nothing in flight.
select pg_catalog.set_config('exit_on_error', 'on', true),
    pg_catalog.pg_replication_origin_xact_setup($1::pg_lsn, $2::timestamptz)
where 1 / (coalesce(pg_catalog.pg_replication_origin_session_progress(false), '0/0'::pg_lsn) = $3::pg_lsn)::int = 1
  and pg_catalog.pg_current_xact_id() is not null
