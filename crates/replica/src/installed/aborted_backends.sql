-- Distinguishes the backends that an agent terminates from those that a user terminates. The server reports both alike.
--
-- The record is a file in pg_stat_tmp, which is visible immediately and in all databases.

-- Process IDs share a limited number of files.
create or replace function synapsedb.abort_record(pid integer) returns text language sql immutable
    return 'pg_stat_tmp/synapsedb_aborted_' || (pid % 4096)::text;

-- Terminates a backend. A router's client loses its transaction, and keeps its session.
create or replace function synapsedb.abort_backend(pid integer) returns boolean language plpgsql strict
set search_path = pg_catalog, pg_temp as $abort$
begin
    begin
        execute format('copy (select %s, extract(epoch from clock_timestamp())) to %L', pid,
            current_setting('data_directory') || '/' || synapsedb.abort_record(pid));
    exception when others then
        raise log 'could not record the termination of process %: %', pid, sqlerrm;
    end;
    return pg_terminate_backend(pid);
end
$abort$;

-- Whether neither an agent nor a restart has ended a backend that existed so many seconds ago.
create or replace function synapsedb.is_terminated_by_user(pid integer, age_s float8) returns boolean language sql
set search_path = pg_catalog, pg_temp as $terminated$
    select extract(epoch from pg_postmaster_start_time()) < opened
        and (record[1] = pid::text and record[2]::numeric > opened - 3) is not true
    from string_to_array(pg_read_file(synapsedb.abort_record(pid), 0, 100, true), chr(9)) record,
        lateral (select extract(epoch from statement_timestamp()) - age_s) o (opened)
$terminated$;

revoke all on function synapsedb.abort_backend(integer), synapsedb.is_terminated_by_user(integer, float8) from public;
