-- The statements of the five transactions, each after its name. Parameters and first result columns are integers.
-- next_order
update district set last_order = last_order + 1 where w = $1 and d = $2 returning last_order
-- tax
select tax from warehouse where w = $1
-- customer
select discount, balance, note from customer where w = $1 and d = $2 and c = $3
-- insert_order
insert into orders (w, d, o, c, lines) values ($1, $2, $3, $4, $5)
-- insert_new_order
insert into new_order (w, d, o) values ($1, $2, $3)
-- price
select price, name from item where i = $1
-- take_stock
update stock set sold = sold + $3, quantity = quantity - $3 + case when quantity - $3 < 10 then 91 else 0 end
where w = $1 and i = $2 returning quantity, note
-- insert_line
insert into order_line (w, d, o, n, i, supplier, quantity, amount) values ($1, $2, $3, $4, $5, $6, $7, $8)
-- pay_warehouse
update warehouse set paid = paid + $2::int where w = $1
-- pay_district
update district set paid = paid + $3::int where w = $1 and d = $2
-- customers_by_name
select c from customer where w = $1 and d = $2 and name = $3 order by c
-- pay_customer
update customer set paid = paid + $4::int, balance = balance - $4::int where w = $1 and d = $2 and c = $3 returning c, balance
-- insert_history
insert into history (w, d, customer_w, c, amount) values ($1, $2, $3, $4, $5)
-- customer_order
select o, carrier, at from orders where w = $1 and d = $2 and c = $3 order by o desc limit 1
-- lines
select i, supplier, quantity, amount, delivered from order_line where w = $1 and d = $2 and o = $3
-- oldest_new_order
select o from new_order where w = $1 and d = $2 order by o limit 1
-- delete_new_order
delete from new_order where w = $1 and d = $2 and o = $3 returning o
-- deliver_order
update orders set carrier = $4 where w = $1 and d = $2 and o = $3 returning c
-- deliver_lines
update order_line set delivered = now() where w = $1 and d = $2 and o = $3 returning amount
-- charge_customer
update customer set balance = balance + $4::int where w = $1 and d = $2 and c = $3
-- last_order
select last_order from district where w = $1 and d = $2
-- low_stock
select count(distinct s.i)::int from order_line l join stock s on s.w = l.w and s.i = l.i
where l.w = $1 and s.w = $1 and l.d = $2 and l.o > $3 and s.quantity < $4
