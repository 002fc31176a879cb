-- Releases the session's replication origin, and clears the position of its last commit.
select pg_catalog.pg_replication_origin_session_reset()
