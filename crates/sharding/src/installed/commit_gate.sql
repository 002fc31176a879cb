-- Makes the commits on partially stored tables wait while a reader takes its snapshots.

-- Rows are deleted immediately, and only queue the trigger that locks commit_gate.
create unlogged table if not exists synapsedb.pending_gate ();

create or replace function synapsedb.queue_gate_trigger() returns void language plpgsql
set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $queue$
declare
    place tid;
begin
    insert into synapsedb.pending_gate default values returning ctid into place;
    delete from synapsedb.pending_gate where ctid = place;
end
$queue$;

-- SET CONSTRAINTS ALL IMMEDIATE fires the trigger before the commit. A probe then fires immediately too, and the
-- trigger defers itself again.
create or replace function synapsedb.pass_commit_gate() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $pass$
declare
    probe text;
begin
    -- The usual commits need no probe. A Sync message has no query.
    if coalesce(current_query(), 'commit') = any ('{commit,commit;,COMMIT,COMMIT;}') then
        lock table synapsedb.commit_gate in row exclusive mode;
        return null;
    end if;
    probe := current_setting('synapsedb.gate_probe', true);
    if probe = 'queued' and pg_trigger_depth() > 1 then
        probe := set_config('synapsedb.gate_probe', 'fired', true);
        return null;
    elsif probe is distinct from 'queued' then
        probe := set_config('synapsedb.gate_probe', 'queued', true);
        perform synapsedb.queue_gate_trigger();
        if current_setting('synapsedb.gate_probe') = 'fired' then
            set constraints synapsedb.pass_commit_gate deferred;
            perform synapsedb.queue_gate_trigger();
            return null;
        end if;
    end if;
    lock table synapsedb.commit_gate in row exclusive mode;
    return null;
end
$pass$;

do $trigger$
begin
    if not exists (select from pg_catalog.pg_trigger where tgrelid = 'synapsedb.pending_gate'::pg_catalog.regclass) then
        create constraint trigger pass_commit_gate after insert on synapsedb.pending_gate deferrable initially deferred
            for each row execute function synapsedb.pass_commit_gate();
    end if;
end
$trigger$;

-- Queues the trigger once per transaction: a second one would mistake the deferral by the first for the commit.
create or replace function synapsedb.queue_commit_gate() returns void language plpgsql
set search_path = pg_catalog, pg_temp as $queue$
declare
    ignored text;
begin
    if current_setting('synapsedb.awaits_gate', true) is distinct from 'on' then
        -- An assignment is cheaper than PERFORM.
        ignored := set_config('synapsedb.awaits_gate', 'on', true) || synapsedb.queue_gate_trigger()::text;
    end if;
end
$queue$;

revoke all on function synapsedb.pass_commit_gate() from public;
