-- The nine tables of TPC-C with fewer rows and columns. Amounts are in cents. Each shard has one warehouse.
create table item (i int primary key, price int not null, name text);
create table warehouse (w int primary key, tax int not null default 7, paid bigint not null default 0);
create table district (w int references warehouse, d int, paid bigint not null default 0, last_order int not null default 0,
    primary key (w, d));
create table customer (w int, d int, c int, name int not null, note text, discount int not null default 5,
    balance bigint not null default 0, paid bigint not null default 0, primary key (w, d, c), foreign key (w, d) references district);
create table history (w int, id bigserial, d int, customer_w int, c int, amount int not null, at timestamptz default now(),
    primary key (w, id), foreign key (w, d) references district);
create table stock (w int references warehouse, i int references item, note text, quantity int not null default 50,
    sold int not null default 0, primary key (w, i));
create table orders (w int, d int, o int, c int not null, lines int not null, carrier int, at timestamptz default now(),
    primary key (w, d, o), foreign key (w, d, c) references customer);
create table new_order (w int, d int, o int, primary key (w, d, o), foreign key (w, d, o) references orders);
create table order_line (w int, d int, o int, n int, i int references item, supplier int not null, quantity int not null,
    amount int not null, delivered timestamptz, primary key (w, d, o, n), foreign key (w, d, o) references orders);
create index on customer (w, d, name);
create index on orders (w, d, c, o);
insert into item select i, 100 + i, md5(i::text) from generate_series(1, {items}) i;
insert into warehouse select min(w) from generate_series(1, 2000) w group by synapsedb.shard_of(w);
insert into district select w, generate_series(1, {districts}) from warehouse;
insert into customer select w, d, c, c / 3, repeat(md5(c::text), 4) from district, generate_series(1, {customers}) c;
insert into stock select w, i, name from warehouse, item
