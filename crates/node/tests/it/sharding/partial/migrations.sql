-- Each entry has the result or the error of a single server. Row `$K` is in a shard that the primary lacks, and only it violates the rules.
alter table item alter n set not null
alter table item add check (m > 0)
alter table item add foreign key (m) references kind
alter table item alter s type varchar(2)
alter table item alter big type int
alter domain amount add check (value < 100)
create index on item ((1 / m))
create index on item (k) where 1 / m > 0
create index concurrently on item ((1 / m))
create index on item (long)
create index concurrently on item (s, long desc)
do $$ begin create index on item (n); alter table part add unique (k, n); end $$
create unique index on part (k, n)
create unique index concurrently on part (k, n)
alter table part add unique (k, n)
alter table part add foreign key (k, n) references item (k, m)
alter table lone add required int not null
begin ;; alter table item rename n to renamed ;; alter table item rename to other ;; alter table other alter renamed set not null
alter table item add added int default 0; alter table item add check (added < m)
-- The same statements succeed on valid rows.
update item set n = 1, m = 1, s = 'a', big = 1, d = 1, long = null where k = $K ;; delete from part where k = $K and id > 1
alter table item alter n set not null, add check (m > 0), add foreign key (m) references kind, alter s type varchar(2)
alter domain amount add check (value < 100)
create index on item (lower(s)) where n > 0
create unique index concurrently on part (k, n)
alter table part add constraint whole foreign key (k) references item not valid ;; alter table part validate constraint whole
alter table item add constraint small check (n < 9000) not valid ;; alter table item validate constraint small
begin ;; savepoint s ;; alter table item add undone int ;; rollback to s ;; alter table item add undone int check (undone > 0) ;; commit
begin ;; alter table item alter n type bigint using n * 100 ;; insert into kind values (7) ;;
    alter table item alter k type bigint using "k"::bigint, alter big type int ;; commit
alter table item add twice int generated always as (2 * m) stored
-- Conversions that frameworks generate.
create type "Role" as enum ('a', 'b'); alter table item add role text default 'a', add at timestamp default '2020-01-01 23:30'
alter table item alter role drop default, alter role type "Role" using role::"Role" ;; update item set role = 'b' where k = $K
create type "Role_new" as enum ('a'); alter table item alter role type "Role_new" using ("role"::text::"Role_new")
begin; create type "Role_new" as enum ('b', 'a'); alter table item alter role type "Role_new" using ("role"::text::"Role_new");
    drop type "Role"; alter type "Role_new" rename to "Role"; commit
alter table item add roles text[] default '{a}' ;;
    alter table item alter roles drop default, alter roles type "Role"[] using ("roles"::text::"public"."Role"[])
set local timezone = utc; alter table item alter at type timestamptz using at at time zone 'Asia/Tokyo'
set local timezone = utc; alter table item alter at type date using "at"::date
alter table item add "code" varchar(5) not null default 'x', add remark text, alter big set data type bigint
create index concurrently on item (s, long desc)
select * from item order by k
update item set n = null where k = $K
-- The connection has plans of the triggers for the former type.
begin ;; insert into kind values (9) ;; insert into lone (k) values ($K) ;; rollback
alter table lone alter id type bigint using id::bigint; alter sequence lone_id_seq as bigint
begin ;; insert into kind values (9) ;; insert into lone (k) values ($K) ;; rollback
-- A fully stored child.
create table note (id int primary key, k int references item on delete cascade, tag int references lone (id) deferrable initially deferred)
insert into note select g, g from generate_series(1, 40) g
insert into note values (0, 999)
insert into note values (0, 1, 999)
begin ;; update note set tag = (select id from lone) where k = $K ;; update note set id = -id where k = $K ;; commit
alter table note add other int references item
delete from part where k % 2 = 0 and k <> $K ;; delete from item where k % 2 = 0 and k <> $K ;; select id, k from note order by id
