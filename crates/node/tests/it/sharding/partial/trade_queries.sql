-- One query for each of the 22 shapes of TPC-H, in their order.
select flag, mode, sum(quantity), sum(price * (1 - discount)), avg(quantity), avg(price), count(*) from line
    where shipped <= date '2022-12-01' - interval '90' day group by flag, mode order by flag, mode
select balance, name, x.p from part x, supplier u, offer f, nation t where x.p = f.p and u.s = f.s and u.n = t.n and region = 1 and size < 4
    and cost = (select min(cost) from offer join supplier using (s) join nation using (n) where p = x.p and region = 1) order by 1 desc, 2, 3 limit 20
select l.o, sum(price * (1 - discount)) as amount, day from customer c, sale o, line l where segment = 1 and c.c = o.c and l.o = o.o
    and day < '2021-03-15' and shipped > '2021-01-15' group by l.o, day order by amount desc, day limit 10
select priority, count(*) from sale o where day >= '2021-01-01' and exists (select * from line l where l.o = o.o and promised < received)
    group by priority order by priority
select name, sum(price * (1 - discount)) from customer c, sale o, line l, supplier u, nation t
    where c.c = o.c and l.o = o.o and l.s = u.s and c.n = u.n and u.n = t.n and region = 0 and day < '2022-01-01' group by name order by 2 desc
select sum(price * discount) from line where shipped >= date '2021-01-01' and discount between 0.06 - 0.01 and 0.06 + 0.01 and quantity < 24
select seller, buyer, y, sum(price) from (select a.name as seller, b.name as buyer, extract(year from shipped) as y, price
    from supplier u, line l, sale o, customer c, nation a, nation b where u.s = l.s and o.o = l.o and c.c = o.c and u.n = a.n and c.n = b.n
    and (a.n = 1 and b.n = 2 or a.n = 2 and b.n = 1)) shipping group by 1, 2, 3 order by 1, 2, 3
select y, sum(case when n = 3 then price else 0 end) / sum(price) from (select extract(year from day) as y, price, u.n
    from part join line using (p) join supplier u using (s) join sale using (o) join customer c using (c) join nation t on t.n = c.n
    where region = 1 and kind = 'plain tin') market group by y order by y
select name, extract(year from day), sum(price - cost * quantity) from part join line using (p) join offer using (p, s) join sale using (o)
    join supplier using (s) join nation using (n) where kind like '%green%' group by 1, 2 order by 1, 2 desc
select c.c, phone, name, sum(price) from customer c, sale o, line l, nation t where c.c = o.c and l.o = o.o and flag = 'B' and c.n = t.n
    group by c.c, phone, name order by 4 desc limit 20
select p, sum(cost * stock) from offer join supplier using (s) where n = 2 group by p
    having sum(cost * stock) > (select sum(cost * stock) * 0.02 from offer join supplier using (s) where n = 2) order by 2 desc
select mode, sum(case when priority < 2 then 1 else 0 end), sum(case when priority >= 2 then 1 else 0 end) from sale, line
    where sale.o = line.o and mode in ('air', 'ship') and promised < received group by mode order by mode
select sales, count(*) from (select c.c, count(o) from customer c left join sale o on c.c = o.c and note not like '%special%' group by c.c)
    counts (c, sales) group by sales order by 2 desc, 1
select 100 * sum(case when kind like 'promo%' then price else 0 end) / sum(price) from line l, part x where l.p = x.p and shipped < '2020-06-01'
select u.s, amount from supplier u, revenue r where u.s = r.s and amount = (select max(amount) from revenue) order by 1
select brand, kind, count(distinct s) from offer f, part x where x.p = f.p and size in (1, 2, 5)
    and s not in (select s from supplier where note like '%complaints%') group by 1, 2 order by 3 desc, 1, 2
select sum(price) / 7 from line l, part x where x.p = l.p and brand = 2 and quantity < (select 0.2 * avg(quantity) from line where p = x.p)
select phone, o.o, total, sum(quantity) from customer c, sale o, line l where c.c = o.c and o.o = l.o
    and o.o in (select o from line group by o having sum(quantity) > 160) group by 1, 2, 3 order by total desc, 2 limit 100
select sum(price) from line l, part x where x.p = l.p and brand = 1 and quantity <= 11 and mode = 'air'
    or x.p = l.p and brand = 2 and quantity between 10 and 20 and size < 6
select s from supplier where n < 4 and s in (select s from offer f where p in (select p from part where kind like 'green%')
    and stock > (select sum(quantity) from line l where l.p = f.p and l.s = f.s)) order by s
select a.s, count(*) from line a, sale o where o.o = a.o and priority > 0 and a.received > a.promised
    and exists (select from line b where b.o = a.o and b.s <> a.s)
    and not exists (select from line b where b.o = a.o and b.s <> a.s and b.received > b.promised) group by 1 order by 2 desc, 1
select code, count(*), sum(balance) from (select substring(phone from 1 for 2) as code, balance from customer c
    where balance > (select avg(balance) from customer where balance > 0) and not exists (select from sale where sale.c = c.c)) idle
    group by code order by code
-- Other shapes.
table sale order by o
select * from sale order by total desc, o limit 7 offset 3
select count(*), count(note), min(note), max(day), sum(o), avg(o), bool_or(c = 3) from sale
select count(*), sum(total), avg(priority) from sale where total < 0
select note, count(*) filter (where priority = 1) from sale group by 1 having count(*) > 1 order by 1 nulls first
select o, rank() over (partition by c order by total) from public.sale where public.sale.c < 5 order by o
select c from sale intersect select c from customer where segment = 1 order by 1
select c.c, o from customer c left join sale using (c) where o is null order by 1
select c.c, x.o from customer c, lateral (select o from sale where sale.c = c.c order by total, o limit 1) x where c.c < 9 order by 1
with recursive chain (o) as (select 500::bigint union select c from sale join chain using (o)) select * from chain order by 1
select to_jsonb(sale) from sale where o in (1, 2, 3, 4, 5, 6) order by o
select c.c, phone, count(o) from customer c left join sale o on o.c = c.c group by c.c order by 1
select avg((c * 4099)::real), avg(c::smallint), avg(priority * interval '1 hour') from sale
