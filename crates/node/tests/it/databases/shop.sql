-- A database with objects that a copy must preserve.
create schema "Odd 'one'";
create type "Odd 'one'".state as enum ('open', 'paid');
create table item (id serial primary key, v text unique, state "Odd 'one'".state default 'open');
create table note (item int references item, line text, size int generated always as (length(line)) stored);
create table visit (day int primary key) partition by range (day);
create table visit_all partition of visit default;
create function shout() returns trigger language plpgsql as 'begin new.line := new.line || ''!''; return new; end';
create trigger shout before insert on note for each row execute function shout();
create extension citext;
comment on table note is 'without a key';
grant usage on schema "Odd 'one'" to public;
grant select on item to public;
insert into item (v) select 'row ' || i from generate_series(1, 100) i;
insert into note values (1, 'twice'), (1, 'twice');
insert into visit values (1);
create materialized view total as select count(*) from item;
