-- A GIN index without a pending list. Long keys make it large, but quick to build.
create table page (id bigserial primary key, links text[] collate "C") with (autovacuum_enabled = off);
insert into page (links)
select array(select repeat(md5((8 * g + n)::text), 6) from generate_series(1, 8) n) from generate_series(1, 20000) g;
create index on page using gin (links) with (fastupdate = off)
