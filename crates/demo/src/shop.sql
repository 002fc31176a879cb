-- The tables of the demo.
create table product (id integer primary key, name text not null, price numeric(8, 2) not null, stock integer not null default 100);
create table customer (id integer primary key, name text not null, spent numeric(12, 2) not null default 0);
create table purchase (
    customer_id integer references customer,
    id bigserial,
    amount numeric(8, 2) not null,
    placed_at timestamptz not null default now(),
    primary key (customer_id, id)
);
create table review (id integer primary key, product_id integer not null, stars integer not null);

insert into product values (1, 'teapot', 24), (2, 'kettle', 39), (3, 'mug', 8.5), (4, 'tray', 15);
insert into customer select n, 'customer ' || n from generate_series(1, 1000) n;
insert into review select n, 1 + n % 4, 1 + n % 5 from generate_series(1, 500) n;
