-- A small order-entry schema in the style of TPC-C, and a ledger of transfers between customers.
create table item (id int primary key, price int not null);
create table warehouse (w int primary key, paid bigint not null default 0);
create table district (w int references warehouse, d int, paid bigint not null default 0, orders int not null default 0, primary key (w, d));
create table customer (w int references warehouse, c int, balance bigint not null default 0, primary key (w, c));
create table stock (w int references warehouse, item int references item, sold int not null default 0, primary key (w, item));
create table orders (w int, d int, o int, tag bigint not null, primary key (w, d, o), foreign key (w, d) references district);
create table line (id serial primary key, w int, d int, o int, supplier int, item int references item, foreign key (w, d, o) references orders);
create table ledger (id bigserial primary key, w int, c int, amount int not null, tag bigint not null, foreign key (w, c) references customer);
insert into item select i, i from generate_series(1, 200) i;
insert into warehouse select generate_series(1, 24);
insert into district select w, generate_series(1, 4) from warehouse;
insert into customer select w, generate_series(1, 5) from warehouse;
insert into stock select w, id from warehouse, item
