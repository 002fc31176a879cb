-- Sets the origin's LSN and commit time. Must come last: from PostgreSQL 16 on, a later failure counts as applied.
-- Such a failure ends the session, so that no pipelined transaction follows before the agent has verified the progress.
select pg_catalog.set_config('exit_on_error', 'on', true),
    pg_catalog.pg_replication_origin_xact_setup($1::pg_lsn, $2::timestamptz)
