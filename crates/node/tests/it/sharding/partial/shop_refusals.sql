-- Requests that could see only some rows, and must fail with 0A000.
select count_all()
select count_indirectly()
table counted
do 'begin perform from account; end'
select query_to_xml('table account', true, true, '')
select count(*) from account tablesample system (50)
create table snapshot as table account
create materialized view snapshot as table account
prepare counting as select count(*) from account
create view fresh as table account; table fresh
create view xml as select query_to_xml('table account', true, true, '') ;; table xml
do 'begin perform count_all(); exception when others then end'
do 'begin insert into account (k) select generate_series(300, 330) on conflict do nothing; end'
create function accounts() returns setof account stable language sql as 'table account' ;; select from account a, accounts() where a.k = 1
update account set v = (select count(*) from accounts()) where k = 1
begin ;; create function v_of(int) returns int stable language sql as 'select v from account where k = $1' ;;
    alter table memo alter v type bigint using v_of(k)
begin ;; alter table account rename v to w ;; select sum(w) from account
begin isolation level serializable ;; select count(*) from account
insert into entry (id, k, n) values (1, 2, 77)
select setval('entry_id_seq', 1)
update account set k = k + 1000 where k >= 50
create unique index on entry (id, n)
select synapsedb.distribute('audit', 'what', 2)
select pg_create_logical_replication_slot('changes', 'pgoutput')
create operator #### (rightarg = int, function = deposit) ;; select #### 1
begin ;; create view fresh as table account ;; create table snapshot as table fresh
begin ;; alter table memo force row level security ;; table memo
begin ;; insert into kind values (3) ;; table secret
alter policy own on secret using (tenant < claim('tenant')) ;; table secret
alter policy own on secret using (n < extract(second from now())) ;; delete from secret where n = 5
alter policy own on secret using (tenant = session_user) ;; select count(*) from secret
alter policy own on secret using (true) ;; begin ;; alter table memo force row level security ;; copy memo to stdout
create function size(int) returns bigint return 0 ;; create operator ### (rightarg = int, function = size) ;;
    create or replace function size(int) returns bigint return count_all() ;; select ### 1
create table imported (id serial primary key, k int) ;; insert into imported values (7, 1) ;; select synapsedb.distribute('imported', 'k', 2)
-- System columns of rows that other nodes store.
select count(distinct ctid) from label
delete from label where ctid = '(0,1)'
delete from label a using label b where a.n = b.n and a.ctid < b.ctid
select from kind where exists (select from label where xmin = kind.xmin)
update label l set n = 9 where xmin(l) = '7'
update label l set n = 9 where exists (select from kind where (l).xmin = '7')
insert into labeled select generate_series(200, 230) returning xmin
create view placed as select ctid as place from label ;; table placed
-- Partitioning and inheritance.
create table parted (k int primary key) partition by hash (k) ;; select synapsedb.distribute('parted', 'k', 2)
create table whole (like labeled) partition by list (k) ;; alter table whole attach partition labeled default
create table base (k int primary key) ;; alter table labeled inherit base
create table heir () inherits (base) ;; select synapsedb.distribute('base', 'k', 2)
create table descendant () inherits (labeled)
create temp table descendant () inherits (labeled)
-- Upserts and queries that a permitted statement hides.
create function bump(key int) returns int language sql
    as 'insert into account (k) values (key) on conflict (k) do update set v = 1 returning v' ;; select sum(bump(k)) from account
begin ;; insert into account (k) select generate_series(400, 430) ;;
    do 'begin insert into account (k) select generate_series(1, 30) on conflict do nothing; end'
create table inbox (k int); create rule pass as on insert to inbox do instead insert into account (k) values (new.k) on conflict do nothing ;;
    insert into inbox select k from entry
create function post(key int) returns int language sql as 'insert into inbox values (key); select 1' ;; select sum(post(k)) from entry
drop table inbox ;; create function bump_each(key int) returns int language plpgsql as 'declare r record; begin
    for r in insert into account (k) values (key) on conflict do nothing returning k loop end loop; return 1; end' ;;
    select sum(bump_each(k)) from account
do $$ begin execute 'analyze account; table account'; end $$
select from public.account where exists (select from memo account where account.k = public.account.k)
