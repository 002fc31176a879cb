-- The objects that all schedules share. Clients only insert into the journals and `visit`; other tables are constant.
create schema north;
create schema south;
create extension dblink;

-- Tables whose rows, or whose output, depend on the session.
create table invoice (tenant text primary key);
insert into invoice values ('north'), ('south'), ('east'), ('west');
create policy own on invoice using (tenant = current_setting('app.tenant', true));
create policy audit on invoice using (current_user = 'differential_auditor' and tenant = 'east');
alter table invoice enable row level security;
create table sample (at timestamptz primary key, span interval, ratio float8, bytes bytea, word text);
insert into sample values ('2026-01-02 03:04+00', '1 day 2 hours', 1 / 3::float8, 'ab', 'caf' || chr(233));
create table item (name text primary key);
create table north.item (name text primary key);
create table south.item (name text primary key);
insert into item values ('public');
insert into north.item values ('north');
insert into south.item values ('south');
create table journal (
    id uuid primary key default gen_random_uuid(),
    client int,
    note text,
    author text default current_user,
    tenant text default nullif(current_setting('app.tenant', true), '')
);
create table north.journal (like journal including all);
create table south.journal (like journal including all);
create sequence ticket;
create sequence voucher start 1000000000000000;

-- A session finds its next random number here only if it has been seeded.
create table seeded (position int primary key, value float8);
select setseed(0.5);
insert into seeded select position, random() from generate_series(1, 50) position;

-- Routines that read the session's state.
create function midnight() returns numeric stable language plpgsql as $$
begin return extract(epoch from timestamptz '2026-01-01'); end $$;
create function item_name() returns text stable language plpgsql as $$
begin return (select min(name) from item); end $$;
create function invoices() returns text stable language plpgsql as $$
begin return (select string_agg(tenant, ',' order by tenant) from public.invoice); end $$;
create function invoices_of_east() returns text language sql set app.tenant = 'east' as 'select public.invoices()';
create function time_in_tokyo() returns text language sql set timezone = 'Asia/Tokyo' as $$
select at::text from public.sample $$;

-- Code that changes the session's state.
create function set_tenant(tenant text) returns text language sql as $$
select set_config('app.tenant', tenant, false) $$;
create function set_tenant_atomic(tenant text) returns text return set_config('app.tenant', tenant, false);
create function set_tenant_stable(tenant text) returns text stable language plpgsql as $$
begin return public.set_tenant(tenant); end $$;
create function set_tenant_dynamic(tenant text) returns void language plpgsql as $$
begin execute format('set "app.tenant" = %L', tenant); end $$;
create function set_tenant_with_clause(tenant text) returns text language sql set work_mem = '9MB' as $$
select public.set_tenant(tenant) $$;
create function set_parameter(name text, value text) returns text language plpgsql as $$
begin return set_config(name, value, false); end $$;
create function set_privileged() returns void security definer language plpgsql as $$
begin set log_temp_files = '77MB'; end $$;
create procedure set_tenant_and_commit(tenant text, divisor int) language plpgsql as $$
begin perform public.set_tenant(tenant); commit; perform public.set_tenant('east'), 1 / divisor; rollback; end $$;
create operator @@@ (rightarg = text, function = set_tenant);
create domain tenant_name as text check (set_tenant(value) is not null);
create view enter_south as select set_config('app.tenant', 'south', false);
create table visit (like journal including all);
create function enter_tenant() returns trigger language plpgsql as $$
begin perform set_config('app.tenant', new.note, false); return new; end $$;
create trigger at_insert before insert on visit for each row when (new.client > 0) execute function enter_tenant();
create constraint trigger at_commit after insert on visit initially deferred
    for each row when (new.client < 0) execute function enter_tenant();
create function run(command text) returns void language plpgsql as 'begin execute command; end';
create table command (name text primary key, sql text);
insert into command values
    ('tenant', 'set app.tenant = south'),
    ('zone', 'set time zone ''Asia/Kolkata'''),
    ('role', 'set role differential_auditor'),
    ('path', 'set search_path = south, public'),
    ('reset', 'reset all'),
    ('table', 'create temp table if not exists item as select text ''stored'' as name'),
    ('cursor', 'declare c1 cursor with hold for select generate_series(1, 9)'),
    ('prepare', 'prepare q1 as select 0'),
    ('listen', 'listen quiet'),
    ('sequence', 'select nextval(''public.ticket'')');
create function run_stored(wanted text) returns void language plpgsql as $$
begin execute (select sql from public.command where name = wanted); end $$;
create function take_ticket() returns bigint language plpgsql as $$ begin return nextval('public.ticket'); end $$;
create function try_lock(key int) returns boolean language plpgsql as $$
begin return pg_try_advisory_lock(4242, key); end $$;
create function open_link(name text) returns void security definer language plpgsql as $$
begin
    if name = any (public.dblink_get_connections()) then perform public.dblink_disconnect(name); end if;
    perform public.dblink_connect(name, ':plain_server');
end $$;

grant usage on schema north, south to public;
grant select, insert on all tables in schema public, north, south to public;
grant usage on all sequences in schema public to public;
create table salary (amount int primary key);
insert into salary values (100);
grant select on salary to differential_auditor;

create view written_rows as
    select 'public.journal' as relation, client, note, author, tenant from journal
    union all select 'north.journal', client, note, author, tenant from north.journal
    union all select 'south.journal', client, note, author, tenant from south.journal
    union all select 'visit', client, note, author, tenant from visit;
create function delete_written_rows() returns void language sql as $$
delete from public.journal; delete from north.journal; delete from south.journal; delete from public.visit $$
