-- The lines of pg_hba.conf that accept unencrypted TCP connections. An earlier line that rejects all users and
-- addresses overrides a line; the database keyword "all" does not match physical replication.
with rules as (
    select * from pg_catalog.pg_hba_file_rules() with ordinality
    where type in ('host', 'hostnossl', 'hostnogssenc'))
select distinct r.line_number
from rules r, pg_catalog.unnest(r.database) as d (name)
where r.auth_method <> 'reject' and not exists (
    select from rules e
    where e.ordinality < r.ordinality and e.auth_method = 'reject' and 'all' = any (e.user_name)
        and (e.address = 'all' or e.netmask = case when r.netmask like '%:%' then '::'
            when r.netmask is not null then '0.0.0.0' end)
        and (d.name = any (e.database) or d.name <> 'replication' and 'all' = any (e.database)))
order by 1
