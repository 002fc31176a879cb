-- Tables that grow, one of them within each value of its shard key, and routines that read them.
create table job (id int primary key, state int default 0, note varchar(9));
create table usage (tenant text, day date, n int, code int, primary key (tenant, day), unique (tenant, code));
create view open_job as select id, note from job where state = 0;
create view total as select tenant, day, sum(n) from usage group by 1, 2;
create function count_jobs() returns bigint language plpgsql as 'begin return (select count(*) from job); end';
create function declared() returns boolean language plpgsql as 'begin return count_jobs() > 0; end';
create type amount as (currency text, value numeric);
create table visible as select id, row('EUR', id)::amount as price from generate_series(1, 50) id;
alter table visible add primary key (id), enable row level security, force row level security;
create policy own on visible using (current_setting('app.id', true) is null or id::text = current_setting('app.id', true))
