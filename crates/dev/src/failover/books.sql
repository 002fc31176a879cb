-- In one snapshot: each account with its balance, and each pair of accounts with the amount transferred between them.
select id, null, balance from accounts
union all
select source, target, sum(amount) from ledger group by source, target
