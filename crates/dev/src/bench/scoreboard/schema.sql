create type state as enum ('new', 'paid');
create table mark (id bigserial primary key);
create table event (id bigserial primary key, customer int, note text, at timestamptz default now());
create table plain_order (id bigserial primary key, customer int, state text, note text);
create table enum_order (id bigserial primary key, customer int, state state, note text);
create table stock (id int primary key, n int);
create table tenant (id int primary key, balance bigint);
create table entry (tenant int, id bigserial, amount int, primary key (tenant, id));
insert into stock select g, 0 from generate_series(1, 20000) g;
insert into tenant select g, 0 from generate_series(1, 20000) g;
analyze stock, tenant
