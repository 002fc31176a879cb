-- Requests whose results must be those of one server. `;;` separates the requests of a transaction.
update account set v = v + 1
insert into account (k) select generate_series(41, 60)
insert into entry (k, n) select k, 1 from account
insert into entry (k, n) values (1, 2), (2, 2), (3, 2), (4, 2), (5, 2), (6, 2)
select count(*), count(distinct id), sum(n) from entry
-- Constraints hold in every shard.
insert into account (k) select generate_series(60, 70)
insert into entry (k, n) select generate_series(55, 70), 9
update account set v = 1000 where note is null
insert into account (k) select generate_series(55, 65) on conflict (k) do update set v = account.v + 5
delete from account where k % 7 = 0
delete from kind where id = 2
table account order by k ;; select k, n from entry order by 1, 2
-- Statement triggers and WITH queries run once, and with the session's time and settings.
begin ;; set local timezone = 'Asia/Tokyo' ;; set local datestyle = 'German' ;; select set_config('app.note', 'x', true) ;;
    with logged as (insert into audit values ('with'))
    update account set at = now(), note = concat(timestamptz '2020-02-01 00:00Z', current_setting('app.note')) ;; commit
select count(distinct at), min(note), max(note) from account ;; table audit order by 1
update account set at = '2020-02-01 20:00Z'
begin ;; set local timezone = 'Asia/Tokyo' ;; set local datestyle = 'SQL, DMY' ;; select at::date as day, count(*) from account group by 1 ;;
    select count(*) from account where at < '03/01/2020' ;; select k, at from account order by 1 ;; commit
-- A transaction reads its own writes.
begin ;; update account set v = 7 where k < 30 ;; delete from account where k between 10 and 19 ;; select sum(v), count(*) from account ;;
    savepoint s ;; delete from entry ;; select count(*) from entry ;; rollback to s ;;
    select sum(v) from account a join entry e on e.k = a.k ;; commit
begin isolation level repeatable read ;; select sum(v) from account ;; update account set v = v + 1 ;; table rich order by k ;; commit
begin ;; delete from account ;; rollback ;; select count(*) from account
begin ;; select k from account where v > 7 order by k for update ;; commit
begin ;; declare c cursor for select k from account order by k ;; fetch 3 from c ;; select count(*) from entry ;; fetch all from c ;; commit
update rich set v = v + 1 where v > 5
update account a set v = (select count(*) from entry e where e.k = a.k + 1)
merge into account a using generate_series(5, 25) g on a.k = g when matched then update set v = 9 when not matched then insert (k) values (g)
update account set note = (select string_agg(md5(g::text), '') from generate_series(1, 400) g) ;; update account set v = v + 1
select k, v, doubled, md5(note) from account order by k ;; update account set note = null
-- Policies apply on every node.
select count(*) from secret
begin ;; set local app.tenant = 'tenant 3' ;; select count(*) from secret ;; delete from secret where n > 50 ;; table secret order by n ;;
    set local app.tenant = 'z' ;; select count(*) from secret ;; commit
begin ;; truncate secret ;; set local app.tenant = 'z' ;; insert into secret select g, g from generate_series(1, 9) g ;; commit
begin ;; set local app.tenant = 'z' ;; table secret order by n ;; commit
alter policy own on secret using (false) with check (true) ;;
    insert into secret values ('1', 1), ('2', 2), ('3', 3), ('4', 4), ('5', 5), ('6', 6) on conflict do nothing
alter policy own on secret using (n in (select id from kind) or n > 3 and current_setting('application_name') = 'web')
begin ;; set local application_name = 'web' ;; table secret order by n ;; commit
select greet()
revoke select on entry from current_user
select count(*) from entry
select distinct n from entry
grant select on entry to current_user
alter table entry add extra int default 4
create index on entry (n)
update entry set extra = extra + n ;; select sum(extra) from entry
select 1 / (k - 33) from account
select missing from account
-- Keys are compared by the operators of their indexes.
insert into labeled select k, 'A' from generate_series(3, 60, 3) k ;; update label set n = 1, path = 'c' where k < 40
delete from label where k < 30 ;; select count(*), sum(n) from label ;; table labeled order by k
-- System columns whose values do not depend on the node.
select count(ctid), count(xmin) from label where k = 77
delete from label where k = 79 and ctid in (select ctid from label where k = 79 limit 1) returning k
delete from labeled where ctid in (select ctid from labeled order by k limit 3 for update) ;; table labeled order by k
insert into labeled select k, 'a' from generate_series(51, 90, 3) k on conflict (k) do update set name = 'a'
    returning xmax = 0, tableoid::regclass
select count(*) from kind where ctid in (select c.ctid from kind c join label on n = id)
select count(*) from label where n in (select id from kind where ctid <> '(9,9)')
select min(k) as xmin from label group by n order by xmin
delete from label where ctid in (select ctid from label where k < 50 order by k limit 10) ;; select count(*), sum(k) from label
update label set n = 9 where ctid = any (array(select ctid from label order by k limit 10)) ;; select sum(k * n) from label
-- The server resolves names and types.
(select count(*) from account) union all (select k from account order by k limit 2) order by 1
(select sum(k) from account)
select cast(k / 10.0 as integer), count(*) from account group by (k / 10.0)::int4 order by 1
select k, v, note from account group by k, rollup (v) order by 1, 2
select l.*, to_json(l), list[1] from label l where k < 60 group by color, name, path, list, k order by k
select k from account join (select generate_series(1, 30)::numeric as k) z using (k) where k / 2 = 4.5 or k / 2 = 5.5 or k / 2 = 6.5 order by 1
select count(*) from account join (select generate_series(1, 30)::numeric as k) z using (k) where k / 100 > 0
begin ;; set local array_nulls = off ;; select note, count(*), min(note) from account group by 1 ;;
    select count(*) from account where coalesce(note, 'NULL') = any ('{NULL}') ;; commit
with account as (select k + 1 as k from account) select sum(k) from account
select count(*) from only (account) a, entry * e where a.k < e.k
begin ;; create view fresh as table account ;; select sum(k) from fresh ;; rollback
create table twin (like account including all) ;; table twin ;; drop table twin
do 'begin execute ''insert into audit values (1)''; end' ;; select query_to_xml('select 1', true, true, '')
begin ;; create temp view mine as table account ;; create temp table account as select -k as k from mine ;;
    select (select sum(k) from mine), (select sum(k) from account), count(*) from public.account ;; rollback
begin ;; declare c cursor for select k from account order by k for update ;; fetch c ;; update account set v = 5 where current of c ;;
    fetch c ;; update account set v = 5 where current of c ;; fetch c ;; update account set v = 5 where current of c returning k ;; commit
alter table entry add tags text[] default '{a}' ;; select to_jsonb(e.*) - 'id', 'a' = any (tags), (select count(*) from unnest(e.tags))
    from entry e group by id order by k, n
select *, rank() over (order by k) from account group by 1 order by 1
delete from label where ctid in (select ctid from label order by k limit 4 for update);
    delete from label where ctid in (select ctid from label order by k limit 4 for update) ;; select sum(k) from label
select count(*) from account a (kind, k) where k = 1
-- A condition does not fail on rows that another condition excludes, or that the transaction has changed.
update account set v = k % 2, note = (array['none', '7'])[k % 2 + 1]
select count(*) from account where ascii(note) < 60 and note::int > 5
update account set v = 2 where k in (1, 2, 3, 4, 5, 6, 8, 10, 12, 14, 16) and ascii(note) < 60 and note::int > 5
select count(*) from account where greatest(v, 0) > 0 and 10 / v > 1
begin ;; update account set v = 1 where v = 0 ;; select count(*) from account where 10 / v > 1 ;; rollback
begin ;; delete from account where v = 0 ;; update account set v = 3 where 10 / v > 1 ;; select sum(v) from account ;; rollback
begin ;; update account set v = 0 where v = 1 ;; select count(*) from account where 10 / v > 1 ;; rollback
-- One server succeeds only if it looks up the account of each kind, so the outer join fixes the join order.
begin ;; set local enable_hashjoin = off ;; set local enable_mergejoin = off ;; set local enable_seqscan = off ;;
    set local enable_material = off ;;
    select k from kind c left join account on k = c.id and note::int > 5 where c.id % 2 = 1 ;; rollback
update account set v = 3 where k in (1, 2, 3, 4, 5, 6, 8, 10, 12, 16) and now() is null and note::int > 5
update account set v = 3 where note::int > 5
select k from account where note::int > 5
update account set note = null
-- Limits apply only to their own query.
select count(*) from (select k from account order by k limit 5) s where k > 2
select exists (select from account where k > 5 offset 30), (select k from account order by k desc limit 1)
select k % 9 from account order by 1 fetch first 2 rows with ties
declare held cursor with hold for select k from account order by k ;; fetch 5 from held ;; close held
-- No transaction block stays open.
select k from account order by k limit 4 for share ;; savepoint s
update account set v = 1; select 1 ;; savepoint s
-- Conditions keep the collations that a plan omits.
create collation nocase (provider = icu, locale = 'und-u-ks-level2', deterministic = false); create domain email as text collate nocase;
    create function same(a text, b text) returns boolean immutable return a collate nocase = b;
    create function is_ann(a text, b text) returns boolean language sql as 'select a = ''ann''';
    alter table entry add address varchar(9) default 'Ann', add nick text collate nocase default 'Ann', add word text default 'Ann'
select count(*) from entry where address::email = 'ann'
select count(*) from entry where same(address, 'ann')
select count(*) from entry where is_ann(word, nick)
select count(*) from entry where nick <> 'ann' collate "default"
select count(distinct k) from entry where word = coalesce('ann', nick) and nick = 'ANN'
select count(*) from (select word from entry union all select nick from entry where false) u where word = 'ann'
with changed as (update entry set extra = 1 where same(address, 'ann') and word = 'Ann' returning k) select count(*) from changed
select count(*) from entry where word < coalesce('a', current_user)
select count(*) from entry where word::information_schema.character_data < 'a'
select count(*) from entry where email(word) = 'ann'
select count(*) from entry a join entry b on a.word = b.nick where b.nick = 'ann' and b.k < 4
-- Only a schema distinguishes these tables.
create table types.labeled as select 60 as k
select count(*) from public.labeled, types.labeled where public.labeled.k > types.labeled.k
select count(*) from public.labeled where exists (select from types.labeled where types.labeled.k = public.labeled.k)
select (select count(*) from labeled where types.labeled.k = 60) from types.labeled
drop table types.labeled
select count(distinct public.labeled.k) from labeled where labeled.k > 0
-- A routine can index and analyze a table, and insert without ON CONFLICT.
do $$ begin execute '/* a; b */ create index on entry (extra);'; analyze entry; end $$
create function enter(key int) returns int language sql as 'insert into labeled values (key) returning k' ;;
    select sum(enter(k + 2000)) from account ;; select count(*) from labeled
create function enter_each(key int) returns void language plpgsql
    as 'declare r record; begin for r in execute ''insert into labeled values ($1) returning k'' using key loop end loop; end' ;;
    select count(enter_each(k + 4000)) from account ;; select count(*) from labeled
