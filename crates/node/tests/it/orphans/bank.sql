-- Accounts whose balances must equal 100 plus their ledger entries, and the other tables of the failover histories.
create table accounts (id int primary key, balance int not null);
insert into accounts select generate_series(1, 4), 100;
create table ledger (id int primary key, account int not null, amount int not null);

create procedure deposit_each(variadic targets int[]) language plpgsql as $$
declare
    target int;
begin
    foreach target in array targets loop
        update accounts set balance = balance + 1 where id = target;
        insert into ledger values (100 + target, target, 1);
        commit;
    end loop;
end $$;

create table keyless (n int, note text);
insert into keyless values (1, 'twice'), (1, 'twice'), (2, 'once'), (3, 'once');
create table counters (id int primary key, hits bigint not null);
insert into counters values (1, 0);
create table seats (id int primary key, seat text not null unique);
insert into seats values (1, 'a'), (2, 'b');
create table parents (id int primary key);
insert into parents values (1), (2);
create table children (id int primary key, parent int not null references parents);

-- Simulates apply lag: a node applies a row of this table only while no session holds advisory lock 7 there. The
-- trigger polls, so the lock holder is not a blocker that the agent could terminate.
create table slow (n int);
create function wait_for_lock() returns trigger language plpgsql as $$
begin
    while not pg_try_advisory_xact_lock_shared(7) loop
        perform pg_sleep(0.05);
    end loop;
    return new;
end $$;
create trigger wait_for_lock before insert on slow for each row execute function wait_for_lock();
alter table slow enable replica trigger wait_for_lock;
