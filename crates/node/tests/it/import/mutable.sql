-- A database that depends on its server's time zone, Asia/Tokyo, and on a custom parameter.
create function day_of(timestamptz) returns date language plpgsql immutable as 'begin return $1::date; end';
create table visit (id int primary key, at timestamptz check (at < now()), day date constraint same_day check (day = at::date),
    computed date generated always as (day_of(at)) stored,
    rounded numeric(6, 1) generated always as (extract(year from day_of(at)) / 7) stored);
create unique index daily on visit (day_of(at));
create unique index partial on visit (day_of(at) desc) where id > 1;
insert into visit values (1, '2020-05-01 23:00', '2020-05-01'), (2, '2020-05-02 01:00', '2020-05-02'), (3, null, null), (4, null, null);
alter table visit add check (at > now()) not valid;
alter role all set app.key = 'x';
create function audit() returns event_trigger language plpgsql as 'begin end';
create event trigger audit on ddl_command_end execute function audit();
