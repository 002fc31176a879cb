-- A database with the objects that an import must treat specially.
create role readers;
create role "App's" login password 'app secret' in role readers;
alter role "App's" set work_mem = '7MB';
create schema "Sh op" authorization "App's";
alter database postgres set search_path = "Sh op", public;
alter database postgres set datestyle = 'SQL, DMY';
create extension citext;
set role "App's";
set search_path = "Sh op", public;
create type mood as enum ('fine', 'bad');
create table "Or""der" (id bigint generated always as identity primary key, gone int, note citext, day date default '2020-02-01',
    moods mood[] default '{bad}', price money default 1234.5, twice bigint generated always as (2 * id) stored);
alter table "Or""der" drop gone;
alter table "Or""der" enable row level security, force row level security;
create policy everything on "Or""der" using (true);
create table audit (id bigint references "Or""der", at timestamptz default now());
create function note_order() returns trigger language plpgsql as 'begin insert into "Sh op".audit values (new.id); return null; end';
create trigger noted after insert on "Or""der" for each row execute function note_order();
insert into "Or""der" (note) values (e'tab\there\nand \\. ünïcode'), (null), ('');
create table reading (id serial primary key, v float8) partition by range (id);
create table reading_low partition of reading for values from (minvalue) to (500);
create table reading_high partition of reading default;
insert into reading (v) select random() from generate_series(1, 1000);
create materialized view summary as select count(*) from reading;
create sequence unused start 77;
create unlogged table cache (k int);
do $wide$ begin
    execute (select 'create table wide (id int primary key, body text, ' || string_agg('c' || n || ' int default ' || n, ', ') || ')'
        from generate_series(1, 200) n);
end $wide$;
alter table wide alter body set storage external;
insert into wide select n, repeat(md5(n::text), 200) from generate_series(1, 5000) n;
select lo_from_bytea(4242, 'document');
