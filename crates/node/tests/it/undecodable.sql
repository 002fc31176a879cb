-- A type that no version of PostgreSQL can print.
create type unprintable;
create function unprintable_in(cstring) returns unprintable language internal strict as 'int4in';
create function unprintable_out(unprintable) returns cstring language internal strict as 'trigger_out';
create type unprintable (input = unprintable_in, output = unprintable_out, like = int4);
set role synapsedb; set search_path = public;
create table bad (id int primary key, v unprintable);
create table ledger (id int primary key);
-- tables
create type mood as enum ('calm', 'cross');
create type pair as (a int, b text);
create function noise(blocks int) returns text return (select string_agg(md5(g::text), '') from generate_series(1, blocks) g);
create table wide (id int primary key, dropped text, small smallint, at timestamptz, flag bool, u uuid, n numeric, label name,
    m mood, p pair, list text[], doc jsonb, body text, twice int generated always as (id * 2) stored);
insert into wide (id, dropped, body) select g, 'x', noise(500) from generate_series(1, 4) g;
alter table wide drop dropped;
create table keyless (a int, b text);
insert into keyless values (1, noise(500)), (2, null), (3, '');
alter table keyless add c int default 7;
create table emptied as select 1 as a;
create table rewritten as select 1 as a;
create table parted (a int primary key, b text) partition by list (a);
create table part partition of parted default;
-- changes
insert into wide select g, g, now(), true, gen_random_uuid(), g / 7.0, 'ä', 'calm', (g, 'a"b')::pair, '{a,null}', '{"a": 1}',
    case g when 10 then noise(2000) when 11 then repeat('x', 5000) when 12 then repeat('xy', 1000000) end
from generate_series(10, 2500) g;
insert into bad values (1, null), (2, '2'), (3, null);
update wide set small = 1 where id = 1;
update wide set id = 5 where id = 2;
delete from wide where id = 3;
select pg_switch_wal();
checkpoint;
insert into wide (id, body) values (4, 'updated'), (6, noise(600)) on conflict (id) do update set body = excluded.body;
update keyless set a = 10 where a = 1;
delete from keyless where a = 2;
savepoint undone; delete from wide; rollback to undone;
savepoint kept; copy parted from program 'seq -f %g,x 500' (format csv); release kept;
truncate emptied;
insert into emptied values (2);
alter table rewritten alter a type bigint;
insert into rewritten values (2);
set local role synapsedb; set local search_path = public;
create table created (a int primary key);
insert into created values (1);
