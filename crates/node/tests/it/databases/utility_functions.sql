-- Expressions whose functions call a helper without naming its schema. The unlogged table prevents a clone.
create unlogged table cache (k text);
create extension pg_trgm version '1.5';
create schema util;
create schema app;
set search_path = public, util, app;
create function util.trimmed(t text) returns text language sql immutable as 'select btrim(t)';
create function util.slug(t text) returns text language sql immutable as 'select lower(trimmed(t))';
create function util.procedural_slug(t text) returns text language plpgsql immutable as 'begin return trimmed(t); end';
create function app.padded(t text) returns text language sql immutable as 'select rpad(t, 8)';
create function app.label(t text) returns text language sql immutable as 'select upper(padded(t))';

create table indexed (id int primary key, title text);
create table child (id int primary key references indexed, title text);
create table "Event Log" (id int primary key, title text check (slug(title) <> '')) partition by list (id);
create table app."Event ""1""" partition of "Event Log" for values in (1);
create table app.post (id int primary key, title text, label text generated always as (label(title)) stored);
create domain nonblank as text check (slug(value) <> '');
create table typed (id int primary key, title nonblank);
create table hashed (id int, title text) partition by hash (slug(title));
create table hashed_0 partition of hashed for values with (modulus 1, remainder 0);

insert into indexed values (1, 'Acme');
insert into child table indexed;
insert into "Event Log" table indexed;
insert into app.post table indexed;
insert into typed table indexed;
insert into hashed table indexed;
create materialized view titles as table indexed;

-- Later versions build indexes with a fixed search_path.
do $$ begin
    if current_setting('server_version_num')::int < 170000 then
        create index on indexed (slug(title));
        create index on "Event Log" (slug(title));
        create index on hashed_0 (slug(title));
        create index on titles (procedural_slug(title));
    end if;
end $$;
