-- The tables of the workload. Every transaction writes one journal row, which is also the ledger of the transfers.
create table journal (id bigint primary key, kind text not null, subject bigint not null, target bigint, amount bigint);
create table accounts (id bigint primary key, balance bigint not null);
create table counters (id bigint primary key, value bigint not null);
create table names (id bigint primary key, name bigint not null unique);
create table parents (id bigint primary key);
create table children (id bigint primary key, parent bigint not null references parents);
create table dependents (id bigint primary key, parent bigint not null references parents on delete cascade);
create index on children (parent);
create index on dependents (parent);

-- The dependents that a client's transaction has deleted by cascade. The trigger does not fire during replication.
create table cascaded (id bigint primary key);
create function record_cascade() returns trigger language plpgsql as $$
begin
    insert into public.cascaded values (old.id);
    return null;
end $$;
create trigger record_cascade after delete on dependents for each row execute function record_cascade();

insert into accounts select n, 0 from generate_series(0, $accounts - 1) n;
insert into counters select n, 0 from generate_series(0, $counters - 1) n;
insert into parents select generate_series(0, $parents - 1);
