-- A bulk migration cleans and converts a column while the table is unlogged.
create table reading (id int primary key, amount text);
insert into reading values (1, '10'), (2, 'n/a');
alter table reading set unlogged;
update reading set amount = null where amount = 'n/a';
alter table reading alter column amount type integer using amount::integer;
alter table reading set logged;
-- compare
alter table reading set unlogged;
update reading set amount = 10;
alter table reading alter amount set not null;
alter table reading set logged;
alter table reading set unlogged;
delete from reading where id = 2;
create unique index on reading (amount);
alter table reading set logged;
