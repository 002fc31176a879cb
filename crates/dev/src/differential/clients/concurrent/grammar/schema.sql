-- The objects that all schedules share. Every execution has its own value of `run`, and `tenant` is the shard key.
create table account (run int, tenant int, id int, name text, n int not null default 0,
    primary key (run, tenant, id), unique (run, tenant, name));
create table job (run int, tenant int, id int, priority int, worker int, primary key (run, tenant, id));
create table event (run int, tenant int, id int, primary key (run, tenant, id));
create table ticket (run int, tenant int, id int, event int, primary key (run, tenant, id),
    foreign key (run, tenant, event) references event on delete cascade);
create table parent (run int, tenant int, id int, n int not null default 0, primary key (run, tenant, id));
-- A row uses one of the foreign keys.
create table child (run int, tenant int, id int,
    cascades int, restricts int, sets_null int, sets_default int, no_action int, defers int,
    primary key (run, tenant, id),
    foreign key (run, tenant, cascades) references parent on delete cascade on update cascade,
    foreign key (run, tenant, restricts) references parent on delete restrict on update restrict,
    foreign key (run, tenant, sets_null) references parent on delete set null (sets_null),
    foreign key (run, tenant, sets_default) references parent on delete set default (sets_default),
    foreign key (run, tenant, no_action) references parent,
    foreign key (run, tenant, defers) references parent deferrable initially deferred);
-- This foreign key does not connect the shard keys, so every node stores the table.
create table note (run int, tenant int, id int, parent_tenant int, parent int, primary key (run, tenant, id),
    foreign key (run, parent_tenant, parent) references parent on delete cascade on update cascade);
-- This table is never distributed.
create table audit (run int, id int, primary key (run, id));
create function deposit(of_run int, of_tenant int, amount int) returns int language plpgsql as $$
declare
    balance int;
begin
    select n into balance from account where run = of_run and tenant = of_tenant for update;
    update account set n = balance + amount where run = of_run and tenant = of_tenant;
    return balance;
end $$;
create function locked_balance(of_run int, of_tenant int) returns int language sql as $$
    select n from account where run = of_run and tenant = of_tenant for share
$$;
create procedure double_balance(of_run int, of_tenant int) language sql as $$
    update account set n = 2 * n + 1 where run = of_run and tenant = of_tenant
$$;
create function sell(of_run int, of_tenant int, buyer int) returns boolean language plpgsql as $$
begin
    perform from event where run = of_run and tenant = of_tenant for update;
    if not found or exists (select from ticket where run = of_run and tenant = of_tenant) then
        return false;
    end if;
    insert into ticket values (of_run, of_tenant, buyer, 1);
    return true;
end $$;
-- A schedule's application name for each backend that waits for a row lock within that schedule. Either the waiter or
-- the blocker can be a session that an agent has opened for a client. Waits that involve apply workers end automatically.
create view lock_waiters as
with backend as materialized (
    select pid, wait_event, case when application_name like 'schedule %' then application_name end as schedule
    from pg_stat_get_activity(null) where application_name not like 'synapsedb apply %'
), wait as materialized (
    select pid, schedule, pg_blocking_pids(pid) as blockers from backend where wait_event in ('transactionid', 'tuple')
)
select distinct on (wait.pid) coalesce(wait.schedule, blocker.schedule) as schedule
from wait join backend blocker on blocker.pid = any (blockers)
where coalesce(wait.schedule, blocker.schedule) = coalesce(blocker.schedule, wait.schedule);

select synapsedb.distribute('note', 'tenant'), synapsedb.distribute('event', 'tenant'), synapsedb.distribute('parent', 'tenant'),
    synapsedb.distribute('account', 'tenant', :replicas), synapsedb.distribute('job', 'tenant', :replicas),
    synapsedb.distribute('ticket', 'tenant', :replicas), synapsedb.distribute('event', 'tenant', :replicas),
    synapsedb.distribute('child', 'tenant', :replicas), synapsedb.distribute('parent', 'tenant', :replicas);

select synapsedb.set_shard_local('deposit(int, int, int)'), synapsedb.set_shard_local('locked_balance(int, int)'),
    synapsedb.set_shard_local('double_balance(int, int)'), synapsedb.set_shard_local('sell(int, int, int)');
