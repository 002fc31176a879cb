-- Tables with TOAST values, with 1,500 columns, and with a key that has no built-in operators.
create extension ltree;
create extension citext;
create type color as enum ('red');
create domain known_color as color;
create type pair as (a int, b text);
create function local_hour(int) returns int immutable language plpgsql as 'begin return extract(hour from to_timestamp($1)); end';
create table labels (name citext, path ltree default 'a.b', color known_color default 'red', pair pair default '(1,)',
    list int[] default '{1}', hour int generated always as (local_hour(list[1])) stored, primary key (name, path, color, pair, list));
set local timezone = 'Asia/Tokyo';
insert into labels values ('a'), ('b');
create table documents (id int primary key, title text, body text);
alter table documents alter body set storage external;
insert into documents select n, 'first', repeat(md5(n::text), 2000) from generate_series(1, 3) n;
do $$ begin
    execute (select format('create table wide (id int primary key, %s)', string_agg(format('c%s int', n), ', '))
             from generate_series(1, 1499) n);
end $$;
insert into wide (id, c1, c1499) select n, n, n from generate_series(1, 20) n;
