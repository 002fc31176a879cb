-- What the clients of the failover soak write.
create table written (id bigint primary key);
create table accounts (id int primary key, balance bigint not null);
insert into accounts select generate_series(0, 2), 0;
create table register (id int primary key, value bigint not null);
insert into register values (0, 0);
create table lists (key bigint primary key, items text not null);
