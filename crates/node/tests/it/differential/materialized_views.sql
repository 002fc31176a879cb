-- A materialized view with a surrogate key for an ORM, grouped by an enum.
-- The temporary table advances the OID counter on the primary only.
create temporary table scratch (note text);
drop table scratch;
create type order_status as enum ('new', 'paid', 'packed', 'shipped', 'delivered', 'returned');
create table orders (id int primary key, status order_status, total int);
insert into orders select g, (enum_range(null::order_status))[1 + g % 6], g from generate_series(1, 600) g;
create materialized view order_summary as select row_number() over () as id, status, sum(total) from orders group by status;
-- A materialized view reads an unlogged staging table.
create unlogged table staging (region text, amount int);
insert into staging values ('north', 1), ('south', 2);
create materialized view sales as select region, sum(amount) from staging group by region;
truncate staging;
-- compare
refresh materialized view sales;
-- Volatile values, and a null value in a domain that rejects it.
create domain required as varchar(9) not null;
create table label (id int, name required);
insert into label values (1, 'a');
create materialized view sampled as select id, now(), random(), name, o, interval '-1 day +2 hours', array[null, 'x'] from orders o left join label using (id) order by id desc;
create unique index on sampled (id);
-- compare
set intervalstyle = sql_standard;
refresh materialized view concurrently sampled;
-- compare
-- switchover
delete from orders where id > 500;
refresh materialized view sampled; refresh materialized view order_summary with no data;
-- switchover
select id from sampled limit 3;
-- Above the size up to which rows are always sent.
create materialized view large_random as select random(), repeat('x', 1000) from generate_series(1, 9000);
create materialized view large_computed as select id, repeat('x', 1000) from orders, generate_series(1, 18);
