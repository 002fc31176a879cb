-- The rows of the workload that contradict the journal: the name of the check, and a description.
with entries as (
    select subject as account, -amount as amount from journal where kind = 'transfer'
    union all
    select target, amount from journal where kind = 'transfer'
)
select 'balances', format('account %s has %s, but the ledger adds up to %s', id, balance, coalesce(total, 0))
from accounts left join (select account, sum(amount) as total from entries group by account) e on account = id
where balance <> coalesce(total, 0)
union all
select 'counters', format('counter %s is %s after %s increments', c.id, c.value, count(j.id))
from counters c left join journal j on j.kind = 'increment' and j.subject = c.id
group by c.id
having c.value <> count(j.id) or count(distinct j.amount) <> count(j.id)
union all
select 'names', format('claim %s of name %s is incomplete', id, coalesce(name, subject))
from names full join (select * from journal where kind = 'claim') j using (id)
where name is distinct from subject
union all
select 'children', format('child %s of parent %s is incomplete or has no parent', id, coalesce(parent, subject))
from children full join (select * from journal where kind = 'child') j using (id)
where parent is distinct from subject or not exists (select from parents p where p.id = parent)
union all
select 'dependents', format('dependent %s has no parent, or was lost without a cascade', id)
from dependents d full join cascaded c using (id) full join (select * from journal where kind = 'dependent') j using (id)
where j.id is null
    or (d.id is null) = (c.id is null)
    or (d.id is not null) <> exists (select from parents p where p.id = subject)
union all
select 'parents', format('parent %s was deleted %s times, and %s remain', n, coalesce(deletions, 0), count(p.id))
from generate_series(0, $parents - 1) n
left join parents p on p.id = n
left join (select subject, sum(amount) as deletions from journal where kind = 'delete' group by subject) j on subject = n
group by n, deletions
having count(p.id) + coalesce(deletions, 0) <> 1
