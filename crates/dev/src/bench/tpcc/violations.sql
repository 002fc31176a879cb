-- The consistency conditions that do not hold. The terms of each condition must add up to zero for every key.
with term (condition, key, amount) as (
    select 'warehouse payments', array[w], paid from warehouse
    union all select 'warehouse payments', array[w], -paid from district
    union all select 'district payments', array[w, d], paid from district
    union all select 'district payments', array[w, d], -amount from history
    union all select 'customer payments', array[w, d, c], paid from customer
    union all select 'customer payments', array[customer_w, d, c], -amount from history
    union all select 'customer balance', array[w, d, c], balance + paid from customer
    union all select 'customer balance', array[w, d, c], -amount from orders join order_line using (w, d, o) where delivered is not null
    union all select 'last order', array[w, d], last_order from district
    union all select 'last order', array[w, d], -max(o) from orders group by w, d
    union all select 'consecutive orders', array[w, d], max(o) - count(*) from orders group by w, d
    union all select 'consecutive new orders', array[w, d], max(o) - min(o) + 1 - count(*) from new_order group by w, d
    union all select 'undelivered order', array[w, d, o], 1 from orders where carrier is null
    union all select 'undelivered order', array[w, d, o], -1 from new_order
    union all select 'order lines', array[w, d, o, (carrier is null)::int], lines from orders
    union all select 'order lines', array[w, d, o, (delivered is null)::int], -1 from order_line
    union all select 'sold stock', array[w, i], sold from stock
    union all select 'sold stock', array[supplier, i], -quantity from order_line
    union all select 'acknowledged orders', null, count(*) - {orders} from orders
    union all select 'acknowledged payments', null, count(*) - {payments} from history)
select condition, key, sum(amount) from term group by 1, 2 having sum(amount) <> 0 limit 20
