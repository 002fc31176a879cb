-- Makes the commits on partially stored tables wait while a reader takes its snapshots.

-- Rows are deleted immediately, and only queue the trigger that locks commit_gate.
create unlogged table if not exists synapsedb.pending_gate ();

create or replace function synapsedb.pass_commit_gate() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $pass$
begin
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

create or replace function synapsedb.queue_commit_gate() returns void language plpgsql
set search_path = pg_catalog, pg_temp set enable_seqscan = off as $queue$
declare
    place tid;
begin
    insert into synapsedb.pending_gate default values returning ctid into place;
    delete from synapsedb.pending_gate where ctid = place;
    perform set_config('synapsedb.awaits_gate', 'on', true);
end
$queue$;

revoke all on function synapsedb.pass_commit_gate() from public;
