-- A trading schema with the structure of TPC-H, and deterministic rows.
create table nation (n int primary key, name text, region int);
create table supplier (s int primary key, n int references nation, balance numeric, note text);
create table part (p int primary key, brand int, kind text, size int);
create table offer (p int references part, s int references supplier, stock int, cost numeric(8, 2), primary key (p, s));
create table customer (c int primary key, n int references nation, segment int, phone text, balance numeric);
create table sale (o bigint primary key, c int, day date, priority int, total numeric, note text);
create table line (o bigint references sale on delete cascade, l int, p int, s int, quantity int, price numeric(10, 2),
    discount numeric(3, 2), flag char, mode text, shipped date, promised date, received date, primary key (o, l));
create function pick(seed bigint, salt int, choices int) returns int immutable return abs(hashint8(seed * 100 + salt) % choices);
insert into nation select n, 'nation ' || n, n % 2 from generate_series(0, 5) n;
insert into supplier select s, s % 6, pick(s, 1, 900), (array['good', 'fair', 'has complaints'])[1 + s % 3] from generate_series(0, 19) s;
insert into part select p, p % 4, (array['promo tin', 'plain tin', 'green steel'])[1 + p % 3], pick(p, 2, 9) from generate_series(0, 59) p;
insert into offer select p, (p + 5 * i) % 20, pick(p, i, 400), pick(p, 10 + i, 5000) / 100.0 from part, generate_series(0, 3) i;
insert into customer select c, pick(c, 3, 6), c % 3, (10 + c % 7) || '-' || c, pick(c, 4, 900) - 100 from generate_series(0, 149) c;
insert into sale select o, pick(o, 5, 100), date '2020-01-01' + pick(o, 6, 1000), o % 5, pick(o, 7, 9000),
    (array['special request', 'it''s "quoted", \ (and) {more}', '', null])[1 + o % 4] from generate_series(1, 600) o;
insert into line select o, l, p, (p + 5 * pick(i, 9, 4)) % 20, 1 + pick(i, 10, 50), pick(i, 11, 90000) / 100.0, pick(i, 12, 11) / 100.0,
    chr(65 + pick(i, 13, 3)), (array['air', 'rail', 'ship'])[1 + pick(i, 14, 3)], day + pick(i, 15, 30), day + 40, day + 30 + pick(i, 16, 20)
from sale, generate_series(1, 1 + o % 5) l, abs(o * 10 + l) i, pick(i, 8, 60) p;
create view revenue as select s, sum(price * (1 - discount)) as amount from line where shipped >= '2021-01-01' group by s
