-- The tables of the failover soak. A tag identifies an operation in the exported SQL of a discarded transaction.
create table written (id bigint primary key, tag text not null);
create table accounts (id int primary key, balance bigint not null);
insert into accounts select generate_series(0, 19), 0;
create table ledger (id bigint primary key, source int not null, target int not null, amount int not null, tag text not null);
create table register (id int primary key, value bigint not null);
insert into register values (0, 0);
create table lists (key bigint primary key, items text not null);
