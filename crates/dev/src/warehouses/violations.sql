-- The consistency conditions that do not hold.
select 'warehouse ' || w from warehouse x where paid <> (select sum(paid) from district where w = x.w)
union all select 'district ' || w from district x
    where (orders, orders) <> (select count(*), coalesce(max(o), 0) from orders where (w, d) = (x.w, x.d))
union all select 'order ' || tag from orders left join line using (w, d, o) group by w, d, o, tag having count(id) <> 3
union all select 'stock ' || s.w from stock s left join line l on (supplier, l.item) = (s.w, s.item)
    group by s.w, s.item having sold <> count(id)
union all select 'customer ' || w from customer left join ledger using (w, c) group by w, c, balance
    having balance <> coalesce(sum(amount), 0)
union all select 'total' where (select sum(balance) from customer) + (select sum(paid) from warehouse) <> 0
