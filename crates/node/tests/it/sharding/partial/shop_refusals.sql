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
begin ;; create view fresh as table account ;; table fresh
begin isolation level serializable ;; select count(*) from account
insert into entry (id, k, n) values (1, 2, 77)
select setval('entry_id_seq', 1)
update account set k = k + 1000 where k >= 50
alter table account add check (v >= 0)
create unique index on entry (id, n)
create table child (k int references account)
select synapsedb.distribute('audit', 'what', 2)
select pg_create_logical_replication_slot('changes', 'pgoutput')
create operator ### (rightarg = int, function = deposit)
begin ;; create view fresh as table account ;; create table snapshot as table fresh
table memo
begin ;; insert into kind values (3) ;; table secret
alter policy own on secret using (tenant < claim('tenant')) ;; table secret
alter policy own on secret using (n < extract(second from now())) ;; delete from secret where n = 5
alter policy own on secret using (tenant = session_user) ;; select count(*) from secret
alter policy own on secret using (true) ;; begin ;; alter table memo force row level security ;; copy memo to stdout
create function size(int) returns bigint return 0 ;; create operator ### (rightarg = int, function = size) ;;
    create or replace function size(int) returns bigint return count_all()
create table imported (id serial primary key, k int) ;; insert into imported values (7, 1) ;; select synapsedb.distribute('imported', 'k', 2)
