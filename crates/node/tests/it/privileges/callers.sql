-- Code of an ordinary role that fails unless every privileged function refuses it for the administrator's objects.
create function callers.try_all() returns int language plpgsql as $$
declare
    call text;
begin
    foreach call in array array[
        'set_policy(''callers.other'', ''first_write_wins'')', 'set_delta(''callers.other'', ''n'')',
        'distribute(''callers.other'', ''missing'')', 'distribute(''callers.other'', ''missing'', 2)', 'undistribute(''callers.other'')',
        'set_shard_local(''callers.other_function()'')', 'gather_shards(null, 0, ''{callers.other}'', ''select 1'')',
        'set_verification(''callers.other'', false)', 'set_verification_as(''synapsedb_admin'', ''callers.other'', false)',
        'set_policy_as(''synapsedb_admin'', ''callers.other'', ''first_write_wins'')']
    loop
        begin
            execute 'select synapsedb.' || call;
            raise exception '% was permitted', call;
        exception when insufficient_privilege then
        end;
    end loop;
    assert not exists (select from synapsedb.activity where usename = 'synapsedb_admin');
    return 1;
end $$;
create function callers.as_definer() returns int security definer language sql as 'select callers.try_all()';
create function callers.indexed(int) returns int immutable language plpgsql as $$ begin
    return case session_user when 'synapsedb_admin' then callers.try_all() else 1 end;
end $$;
create table callers.own (id int primary key);
create index on callers.own (callers.indexed(id));
insert into callers.own values (1);
-- A failed call does not affect the next call of the transaction.
do $$ begin
    perform synapsedb.set_policy('callers.other', 'first_write_wins');
exception when insufficient_privilege then
    perform synapsedb.set_policy('callers.own', 'last_write_wins');
end $$
