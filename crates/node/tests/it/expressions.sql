-- Each paragraph is one transaction.
create schema util;
create function util.fold(text) returns text language sql immutable as 'select lower($1)';
create function slug(text) returns text language plpgsql immutable as 'begin return fold($1); end';
create function day_of(timestamptz) returns date language sql immutable as 'select $1::date';
create function shown(timestamptz) returns text language sql immutable
    as $$ select concat($1, current_setting('app.suffix', true)) $$;
create function gross(int) returns int language sql immutable as 'select $1 * 119 / 100';
create domain email as text;
create table daily (id int primary key, at timestamptz, day date check (day = at::date));
create unique index on daily (day_of(at));
create table named (id int primary key, name text);
create index on named (slug(name));
create table labeled (id int, at timestamptz, length interval, label text generated always as (shown(at)) stored);
create table parted (at timestamptz) partition by list (day_of(at));
create table second_day partition of parted for values in ('2024-01-02');
create table parent (at timestamptz);
create table child (day date generated always as (day_of(at)) stored) inherits (parent);
create table invoice (id int primary key, net int, note text, total int generated always as (gross(net)) stored);
create table keyless_invoice (like invoice including generated);
create table numbered (id int generated always as identity primary key, net int, total int generated always as (gross(net)) stored);
create table keyless_numbered (like numbered including generated including identity);
create table ticket (like keyless_numbered including all, code serial primary key);
create table counted (id int generated always as identity, net int);
create table swapped (like counted including all, primary key (id) deferrable);
create table job (id int primary key, run_at timestamptz default now() check (run_at >= now()));
create table account (id int primary key, address email, others email[], logins int);
create table plain (id int primary key check (id > 0), name text);
create index on plain (lower(name));
create function write_in_lima(n int) returns int language sql set timezone = 'America/Lima'
    as $$ insert into labeled values (-n, '2024-01-02 01:00+09') returning n $$;

alter table labeled disable trigger all;

set local timezone = 'Asia/Tokyo';
insert into daily values (1, '2024-01-01 23:00', '2024-01-01'), (2, '2024-01-02 01:00', '2024-01-02');
insert into parted values ('2024-01-02 01:00');
insert into child values ('2020-01-01');

do $$ begin set local timezone = 'Asia/Tokyo'; update parent set at = '2024-01-02 01:00'; end $$;

do $$ begin
    perform set_config('search_path', current_setting('search_path') || ', util', true);
    insert into named values (1, 'Ann'), (2, 'Bob');
    delete from named where id = 2;
end $$;

set local timezone = 'Asia/Tokyo'; set local datestyle = 'German'; set local intervalstyle = 'sql_standard';
set local app.suffix = 'ü';
insert into labeled select write_in_lima(n), '2024-01-02 01:00', '-1 day +2 hours' from generate_series(1, 9) n;
savepoint undone; set local timezone = 'UTC'; insert into labeled values (0, now()); rollback to undone;
update labeled set id = id * 10;
delete from labeled where id = 10;
update labeled set at = at where id = -10;

insert into invoice select generate_series(1, 9), 100;
insert into keyless_invoice select id, net from invoice;
insert into numbered (net) select generate_series(101, 140);
insert into keyless_numbered (net) select net from numbered; insert into ticket (net) select net from numbered;
insert into counted (net) select net from numbered; insert into swapped (net) select net from numbered;
create or replace function gross(int) returns int language sql immutable as 'select $1 * 121 / 100';

update invoice set note = 'paid'; update keyless_invoice set note = 'paid';
update invoice set net = net where id = 1; update keyless_invoice set net = net where id = 1;
update invoice set note = 'sent' where id = 9; update keyless_invoice set note = 'sent' where id = 9;
update invoice set total = default where id = 2;
insert into invoice values (3, 100) on conflict (id) do update set net = excluded.net;
merge into invoice using (values (4), (5)) s (n) on id = n when matched and n = 4 then update set net = 100
    when matched then delete;

update invoice set id = -id where id > 6;

update numbered set id = default; update keyless_numbered set id = default; update ticket set id = default;

update counted set id = default; update swapped set id = default;

insert into job select generate_series(1, 9);

insert into job values (10); create table like_job (like job including constraints); insert into job values (11);

insert into account values (1, 'legacy', '{old}', 0);
alter domain email add check (value ~ '@') not valid;

update account set logins = 1;
