-- Lets schedulers inside the database run each job on the primary only.

-- The session through which the agent of the primary announces its lease (ha::schedulers).
create or replace function synapsedb.lease_session(out holds_lease boolean, out started timestamptz) language plpgsql
set search_path = pg_catalog, pg_temp as $session$
begin
    perform pg_stat_clear_snapshot();
    select application_name = 'synapsedb lease held', backend_start into holds_lease, started from pg_stat_get_activity(null)
    where usesysid = to_regrole(quote_ident(current_user)) and application_name like 'synapsedb lease %';
end
$session$;

-- Whether this node is the primary and holds the write lease. Waits briefly for a renewal that is late.
create or replace function synapsedb.is_primary() returns boolean language plpgsql security definer
set search_path = pg_catalog, pg_temp as $primary$
declare
    holds_lease boolean;
begin
    for attempt in 1 .. 50 loop
        holds_lease := (synapsedb.lease_session()).holds_lease;
        exit when holds_lease is not false;
        perform pg_sleep(0.1);
    end loop;
    return holds_lease is true;
end
$primary$;

-- pg_cron's launcher records a run before it starts the job. An error is the only way to prevent the start: the launcher exits,
-- and the server restarts it after a second. Its restart must not mark the primary's runs as failed.
create or replace function synapsedb.guard_cron_run() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $run$
declare
    minute constant timestamptz := date_trunc('minute', now());
    since timestamptz;
begin
    if (select backend_type from pg_stat_get_activity(pg_backend_pid())) = 'client backend' then
        return new;
    elsif tg_op = 'UPDATE' then
        return case when new.return_message is distinct from 'server restarted' or synapsedb.is_primary() then new end;
    elsif synapsedb.is_primary() then
        since := (synapsedb.lease_session()).started;
        new.start_time := now();
        -- A previous primary whose clock is ahead may have started this minute's run already.
        if since < minute - interval '1 minute' or not exists (
            select from cron.job_run_details d join cron.job j using (jobid)
            where jobid = new.jobid and j.schedule !~* 'second' and d.start_time >= minute
                and (pg_xact_commit_timestamp_origin(d.xmin)).roident <> 0)
        then
            return new;
        end if;
    end if;
    perform set_config('log_min_messages', 'fatal', false);
    raise exception 'job % runs on another node', new.jobid;
end
$run$;

create or replace function synapsedb.guard_cron_job() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $job$
begin
    if not current_setting('cron.log_run')::boolean then
        raise exception 'cannot schedule a job while cron.log_run is off' using errcode = 'object_not_in_prerequisite_state',
            detail = 'Every node would run the job.', hint = 'Turn cron.log_run on, and restart the nodes.';
    end if;
    return new;
end
$job$;

create or replace function synapsedb.guard_cron() returns void language plpgsql set search_path = pg_catalog, pg_temp as $cron$
declare
    -- The bits of pg_trigger.tgtype.
    before_row_insert constant integer := 7;
    on_update constant integer := 16;
begin
    if exists (select from pg_extension where extname = 'pg_cron') and to_regclass('cron.job_run_details') is not null then
        perform synapsedb.put_internal_trigger('cron.job_run_details', 'synapsedb_cron', 'synapsedb.guard_cron_run',
            before_row_insert | on_update);
        perform synapsedb.put_internal_trigger('cron.job', 'synapsedb_cron', 'synapsedb.guard_cron_job', before_row_insert);
        -- The launcher must also learn of the jobs that other nodes schedule.
        perform synapsedb.run_locally('alter table cron.job enable always trigger cron_job_cache_invalidate')
        from pg_trigger where (tgrelid, tgname, tgenabled) = ('cron.job'::regclass, 'cron_job_cache_invalidate', 'O');
    end if;
end
$cron$;

create or replace function synapsedb.upkeep_schedulers() returns event_trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $upkeep$
begin
    perform synapsedb.guard_cron();
end
$upkeep$;

revoke all on function synapsedb.lease_session(), synapsedb.guard_cron(), synapsedb.guard_cron_run(), synapsedb.guard_cron_job()
    from public;

do $install$
begin
    if not exists (select from pg_catalog.pg_event_trigger where evtname = 'synapsedb_upkeep_schedulers') then
        create event trigger synapsedb_upkeep_schedulers on ddl_command_end when tag in ('CREATE EXTENSION', 'ALTER EXTENSION')
            execute function synapsedb.upkeep_schedulers();
        alter event trigger synapsedb_upkeep_schedulers enable always;
    end if;
end
$install$;
