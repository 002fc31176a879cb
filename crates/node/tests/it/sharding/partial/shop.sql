-- Tables with generated keys, foreign keys, triggers, routines and a policy.
create table kind (id int primary key);
create table account (k int primary key, kind int references kind on delete set null, v int not null default 0 check (v < 1000),
    note text, at timestamptz, doubled int generated always as (2 * v) stored);
create table entry (id serial primary key, k int references account on delete cascade, n int, unique (k, n));
create table secret (tenant text, n int, primary key (tenant, n));
-- The operators of this key are in different schemas, one of which is not in the search path.
create schema types;
create extension ltree schema types;
create extension citext schema types;
create type color as enum ('red');
create domain known_color as color;
create table label (k int, name types.citext, path types.ltree default 'a.b', color known_color default 'red',
    list int[] default '{1}', n int, primary key (color, name, path, list, k), unique (k, name));
create table labeled (k int primary key, name types.citext, foreign key (k, name) references label (k, name) on delete cascade);
insert into label (k, name, n) select k, (array['a', 'B', 'c'])[k % 3 + 1], 0 from generate_series(1, 1100) k;
create table audit (what text);
insert into kind values (0), (1), (2);
insert into account (k, kind) select k, k % 3 from generate_series(1, 40) k;
insert into entry (k, n) select k, 0 from account;
insert into secret select 'tenant ' || n % 20, n from generate_series(1, 100) n;
alter table secret enable row level security, force row level security;
create policy own on secret using (tenant <= current_setting('app.tenant', true));
create function claim(name text) returns text stable language sql as $$ select current_setting('app.' || name, true) $$;
create table memo as select 1 as k, 2 as v;
alter table memo enable row level security;
create policy known on memo using (exists (table account));
create function greet() returns text language sql as $$ select 'from your account' $$;
create function audit() returns trigger language plpgsql as 'begin insert into audit values (tg_op); return null; end';
create trigger audit after update of note on account execute function audit();
create function count_all() returns bigint language sql as 'select count(*) from account';
create function count_indirectly() returns bigint language plpgsql as 'begin return count_all(); end';
create function deposit(key int) returns int language sql as 'update account set v = v + 1 where k = key returning v';
create function count_secrets(key text) returns bigint language sql as 'select count(*) from secret where tenant = key';
create view counted as select count_all();
create view rich as select k, v from account where v > 0
