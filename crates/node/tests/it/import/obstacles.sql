-- A database with objects that prevent an import, or that it does not carry over.
create role reader login password 'secret';
set password_encryption = md5;
create role legacy login password 'secret';
create table item (id int primary key, net int, gross int generated always as (net * 2) stored);
alter table item replica identity full;
insert into item values (1, 1);
create function helper(text) returns boolean language sql immutable as 'select true';
create function is_valid(text) returns boolean language plpgsql immutable as 'begin return helper($1); end';
create table word (v text primary key check (is_valid(v)));
insert into word values ('a'), ('B'), ('c');
create type mood as enum ('fine');
create table hashed (m mood primary key) partition by hash (m);
grant select on all tables in schema public to public;
create sequence counter;
select lo_create(7);
create publication feed;
revoke temporary on database shop from public;
