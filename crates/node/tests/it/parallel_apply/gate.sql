-- Wraps two built-in functions, so that a test can hold a parallel apply worker with an advisory lock.
create function pg_catalog.pass_gate(gate int) returns void language sql set lock_timeout = 0 as $$
    select pg_advisory_xact_lock_shared(4711, gate)
    where current_setting('application_name') = 'synapsedb apply 1 parallel'
$$;

alter function pg_catalog.pg_replication_origin_session_setup(text) rename to builtin_session_setup;
create function pg_catalog.pg_replication_origin_session_setup(text) returns void language sql as
    'select pass_gate(1); select builtin_session_setup($1)';

alter function pg_catalog.pg_replication_origin_xact_setup(pg_lsn, timestamptz) rename to builtin_xact_setup;
create function pg_catalog.pg_replication_origin_xact_setup(pg_lsn, timestamptz) returns void language sql as
    'select builtin_xact_setup($1, $2); select pass_gate(2)'
