-- Each paragraph runs in a schema of its own, and starts with its name. An unindented line starts a query string, which must
-- succeed unless "!" and an SQLSTATE precede it. sends_rows() runs a statement, and asserts whether it sends row values.

-- keys
create table t (id int primary key, v text); insert into t values (1, 'a'), (2, 'b'), (3, 'b'), (4, null)
alter table t alter id type uuid using gen_random_uuid()
update t set v = 'changed' where v = 'a'
alter table t alter id type float8 using random(), alter v type text using clock_timestamp()
create table single (v int); insert into single values (1), (1); alter table single alter v type int using random() * 1e9
create table empty (); insert into empty default values; alter table empty add id int generated always as identity

-- one_transaction
create table t (id int primary key); insert into t values (1), (2);
    alter table t add token uuid not null default gen_random_uuid(); insert into t values (3);
    alter table t add at timestamptz default now(); update t set id = 4 where id = 1;
    alter table t add n serial unique; alter table t rename to u; alter table u alter id type bigint using id + pg_backend_pid();
    delete from u where n = 2
begin isolation level repeatable read; savepoint s; alter table u add undone float8 default random(); rollback to s;
    do $$ begin for i in 1..2 loop alter table u alter token type uuid using gen_random_uuid(); end loop; end $$; commit
create function migrate() returns void language sql as 'alter table u add r float8 default random()'; select migrate()

-- partitions
create table t (id int primary key, v text) partition by range (id); create table t1 partition of t for values from (0) to (10);
    create table t2 (v text, id int not null) partition by list (id); create table t21 partition of t2 default;
    alter table t attach partition t2 for values from (10) to (100 + pg_backend_pid());
    create table t3 partition of t for values from (-pg_backend_pid()) to (0); insert into t values (1, 'a'), (2, 'a'), (11, 'a')
alter table t add at timestamptz not null default now() -- a comment
alter table t alter v type text using random(), add n bigserial
alter table t drop constraint t_pkey
update t set v = 'keyless' where id = 11

-- inheritance
create table t (v int); create table child (at timestamptz default '2020-01-01') inherits (t); create table other () inherits (t);
    insert into t values (1), (1); insert into child values (1); insert into other values (1)
alter table t add at timestamptz default now()
alter table t alter v type float8 using random()
create function unstable() returns float8 language plpgsql stable as 'begin return random(); end'
!0A000 alter table t add r float8 default unstable()

-- long_statements
create table t (id int primary key); insert into t values (1); create table p (v text) partition by list (v)
create procedure run(statement text) language plpgsql as $$ begin
    execute format(statement, repeat('chr(97) || ', 200) || 'pg_backend_pid()', repeat(' ', 1100000)); end $$
call run('alter table t add a text default %s not null, add b text default null || user collate "C"')
call run('alter table t add c text default %2$s now()')
call run('alter table t add temp text default length(%s)')
call run('create table p1 partition of p for values in (%s)')
call run('create view temp as select %s as v')
create temporary table scratch (); call run('grant select on scratch, %2$s t to public'); drop table scratch
alter table t add U&"\0064" text default pg_backend_pid(), add e text default pg_backend_pid() || '\',
    add a_name_that_is_longer_than_the_sixty_three_bytes_that_postgresql_stores int default pg_backend_pid()
do $$ begin execute format('comment on table t is $c$%s$c$', (-23)::"char"::bpchar); assert false;
    exception when character_not_in_repertoire then end $$

-- stable_defaults
create table t (id int primary key, v int); insert into t values (1, 1); create domain stamp as timestamptz default now();
    create domain token as uuid default gen_random_uuid() not null; create type pair as (a int, b float8)
alter table t add a stamp, add b text not null default session_user, add c timestamptz[] default array[now(), null]
alter table t add d text default nullif(current_setting('session_replication_role'), 'origin')
alter table t add e timestamptz default now(), alter e set default '2020-01-01', add f timestamptz default 'now'
set local extra_float_digits = -9; set local datestyle = sql; set local timezone = 'Asia/Shanghai';
    alter table t add g float8 default extract(epoch from now()), add h timestamptz default now()
create table u as select 1 as v
alter table u add i timestamptz default now(), alter v type bigint
alter table u add j token, add k pair default row(null, random())::pair, add l money default random()::numeric

-- functions
create table log (id serial primary key, name text); create table t (id int primary key, v text, n int);
    insert into t values (1, 'a', 1), (2, 'b', 2);
    create function logged(text) returns int language sql as 'insert into log (name) values ($1) returning id';
    create function mislabeled(int) returns float8 language plpgsql immutable as 'begin return random(); end'
alter table t alter v type int using logged(v)
alter table t alter n type float8 using mislabeled(n)
alter table t add g float8 generated always as (mislabeled(id)) stored
alter table t add check (id > 1) not valid;
    create function fail() returns trigger language plpgsql as 'begin raise $$fired$$; end';
    create trigger fail before insert or delete or truncate on t execute function fail(); alter table t enable always trigger fail;
    alter table t enable row level security, force row level security
alter table t add r float8 default random()

-- invalid_domain
create domain positive as int; create table t (id int primary key, a positive); insert into t values (1, 0);
    alter table t add b positive default 0; alter domain positive add check (value > 0) not valid
alter table t add r float8 default random()

-- foreign_keys
create table t (id int primary key, parent int references t); create table child (t int references t);
    insert into t values (1, 1), (2, 1); insert into child values (2); create function same(int) returns int return $1
alter table t add r float8 default random()
alter table t alter id type bigint using same(id), alter r type float8 using random()

-- proofs
create table t (id int primary key, v text, "using" int, at date); insert into t values (1, '1', 1, '2020-01-01')
call sends_rows(false, 'alter table t alter id type bigint')
call sends_rows(false, 'alter table t alter id type integer using "id"::integer')
alter table t alter id type bigint using id + 1
call sends_rows(true, 'alter table t alter v type int using v::int * 2, alter "using" set data type text using v || $a$,;$a$')
call sends_rows(false, 'alter table t add g bigint generated always as (id * 2) stored')
call sends_rows(true, 'alter table t alter v type int /* ; */ using length('','') + (array[1, random() * 1e9])[2]')
call sends_rows(true, 'alter table t alter U&"\0076" type int using random() * 1e9')
call sends_rows(true, 'alter table t alter at type timestamp using ''now''')
call sends_rows(true, 'alter table t alter v type oid using ''t''::regclass')
call sends_rows(true, 'alter table t alter v type oid using tableoid')

-- batches
create table t as select n % 100 as n, repeat('x''\"', 50) as v from generate_series(1, 5000) n
alter table t add id bigserial primary key

-- create_table_as
create table t as select random() as a; alter table t rename to first; create table t as select now() as b; drop table t;
    select gen_random_uuid() as c into t

-- rejected
create table priced (id int primary key, valid tstzrange default '[now,)')
create table t (id int primary key, at timestamptz default 'now'); insert into t values (1)
create type mood as enum ('good'); create domain moods as mood[]; create table h (id int, m mood) partition by hash (id)
!0A000 create table u (m moods) partition by hash (m)
!0A000 create view v as select 'today' as label from t where at > 'today'
create temp table scratch (id serial check (id > 0)); create function pg_temp.f(int) returns int immutable return $1;
    create index on scratch (pg_temp.f(id)); create table unrelated (like scratch)
!0A000 alter table t add s scratch
!0A000 create table u as select s from scratch s
!0A000 create table u (like scratch including defaults)
!0A000 create index on t (pg_temp.f(id))
!0A000 alter table t alter id type int using pg_temp.f(id)
discard temp

-- clock_literals
create table t (id int primary key, at timestamptz default 'now', label text default 'tomorrow', check (at::date >= 'Today'));
    insert into t values (1); alter table t add check (at = 'now'), add check (at <@ '(,now]'::tstzrange)
set local timezone = 'Asia/Kolkata'; set local datestyle = german;
    alter table t add age interval generated always as (at - 'now') stored, add check (at > 'yesterday 00:00')
create view v as select 'now'::time as t, 'now'::timestamp as ts, 'now'::date as d, 'due today' as label
create materialized view m as select * from t where at < 'now'
create policy unexpired on t using (at > 'now'); create index on t (id) where at > 'now'
create domain past as timestamptz default 'now' check (value <= 'now')
create function live(at timestamptz default 'now') returns int language sql return 1

-- reset_all
create table a (); reset all; create table computed_reset_all.b (); reset /* again */ all; create table computed_reset_all.c ();
    create function computed_reset_all.f() returns table (id int) language sql as 'select 1'; set search_path = computed_reset_all
create table d (); commit; create table undone (); rollback; reset all; set search_path = computed_reset_all;
    create table e (); commit; set quote_all_identifiers = on

-- dialects
create table a (); set local timezone = 'Asia/Tokyo'; create table b ()
do $$ begin if current_setting('server_version_num')::int < 160000 then
    execute 'create table t (system_user text); create index on t (system_user); insert into t values (1);
        create function json_value(j text) returns text language plpgsql stable as ''begin return j || now(); end'';
        alter table t add v text default json_value(''a'')'; end if; end $$
set standard_conforming_strings = off
create table u (v text default 'it\'s;'); insert into u default values; alter table u add w text default '\\' || now()
reset standard_conforming_strings

-- nested_statements
create table a (); do $$ begin execute 'create table b (); create table c ()'; end $$; create table d ()

-- other_subcommands
create table t (id int primary key, name varchar(100)); insert into t values (1, 'a')
alter table t alter name type text collate "C" using name::text, add a int[] default array[1, 2],
    add at text collate "C" default now()::text

-- mapping_table
create table t (id int primary key); insert into t values (1); create temp table map as select 1 as old, 2 as new
create function mapped(int) returns int language sql stable as 'select new from map where old = $1'
!0A000 alter table t alter id type bigint using mapped(id)
discard temp

-- set_logged
create function day(timestamptz) returns date language sql immutable as 'select $1::date'
create unlogged table t (id int primary key, at timestamptz, day date generated always as (day(at)) stored)
set local timezone = 'Asia/Tokyo'; insert into t values (0, '2024-01-02 01:00')
alter table t add check (id > 0) not valid
alter table t set logged

-- identity_index
create table t (a int not null, b int); create unique index i on t (a); alter table t replica identity using index i
insert into t values (1, 1)
drop index i
update t set b = 2

-- output_settings
create table t (id int primary key, body bytea, digest text generated always as (md5(body::text)) stored)
set local bytea_output = escape; insert into t values (1, 'abc')

-- search_configuration
create text search configuration words (copy = simple)
create table t (id int primary key, title text, n int, v tsvector generated always as (to_tsvector('words', title)) stored)
insert into t values (1, 'the running dogs')
alter text search configuration words alter mapping for asciiword with english_stem
update t set n = 1

-- login_role
create table t (id int primary key, who text default session_user); alter table t owner to session_user
create policy p on t to session_user using (who = session_user)

-- like_temporary
create table p (id int primary key) partition by range (id); create temp table stage (sku text, n int)
create table t (id serial primary key, like stage); create table p1 partition of p default; insert into p values (1)
create statistics s on sku, n from stage
discard temp

-- moved_rows
create function slug(text) returns text language sql immutable as 'select lower($1)'
create function path_of(text) returns text language sql immutable as $$ select current_setting('app.locale', true) || $1 $$
create table a (id int primary key, title text); create index on a (slug(title)); insert into a values (1, 'x')
create table b (id int primary key, title text, path text generated always as (path_of(title)) stored)
set local app.locale = 'de'; with moved as (delete from a returning *) insert into b table moved

-- dropped_key_type
create type e as enum ('a'); create table t (id int, e e, n int, primary key (id, e)); insert into t values (1, 'a')
drop type e cascade
update t set n = 1

-- deferrable_toasted_key
create table t (k text primary key deferrable, n int); alter table t alter k set storage external
insert into t values (repeat('x', 2500), 1)
update t set n = 2
