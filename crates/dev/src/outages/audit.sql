-- In one snapshot: the accounts whose balance contradicts the transfers, and the IDs of all transfers.
with entries (id, amount) as (
    select source, -id from {scope}_transfers
    union all
    select target, id from {scope}_transfers
)
select string_agg(id::text, ' '), (select string_agg(id::text, ' ') from {scope}_transfers)
from {scope}_accounts full join (select id, sum(amount) as total from entries group by id) totals using (id)
where balance is distinct from coalesce(total, 0)
