-- The journal has no key, so that a transaction that is applied twice leaves two rows.
create table journal (origin int, n int);
create index on journal (origin, n);
create table account (origin int, id int, balance bigint default 0, primary key (origin, id));
insert into account select origin, id from generate_series(1, 3) origin, generate_series(0, 499) id;

create procedure deposit(node int) language sql as $$
    with entry as (
        insert into journal select node, coalesce(max(n), 0) + 1 from journal where origin = node returning n)
    update account set balance = balance + n from entry where origin = node and id = abs(hashint4(n) % 500)
$$;

-- Shows whether a snapshot contains exactly the first deposits of each origin.
create view prefix as
select bool_and(entries = last and different = last and balance = last::bigint * (last + 1) / 2) as is_exact,
    sum(last) as length
from (select origin, sum(balance) as balance from account group by origin) a,
    lateral (select count(*) as entries, count(distinct n) as different, coalesce(max(n), 0) as last
        from journal j where j.origin = a.origin) j;

create table mark (id uuid primary key default gen_random_uuid())
